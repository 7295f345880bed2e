"""The SQL statements of the troubleshooting guide."""

import re

from tests.system.support.releases import ROOT

GUIDE = (ROOT / "docs/how-to/troubleshoot-tasks.md").read_text()
STATEMENTS = {
    int(section.partition(".")[0]): re.findall(r"```sql\n(.*?)```", section, re.DOTALL)
    for section in re.split(r"^## (?=\d+\.)", GUIDE, flags=re.MULTILINE)[1:]
}
"""The statements of the guide, by the number of their question. The search at its top counts as 1."""
SEARCH = re.search(r"```sql\n(.*?)```", GUIDE, re.DOTALL)[1].replace("Ada@Example", "ada@example")
# The staged applications share their customers.
STATEMENTS[1] = [SEARCH.replace("WHERE", "WHERE namespace LIKE 'shop.%' AND")]
