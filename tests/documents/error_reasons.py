"""Finds the error reasons that the code declares."""

import ast
import re
from collections import defaultdict
from functools import cache

from tests.documents.identifiers import read_code
from tests.documents.pages import ROOT
from z4sql.client.errors import Code, error_from_status


@cache
def find_reasons() -> dict[str, set[type[Exception]]]:
    """Return every reason, with the exceptions that the client raises for it where those are evident."""
    reasons = defaultdict(set)
    for path, code in read_code(ROOT / "z4sql").items():
        if path.suffix != ".py" or not re.search(r'reason="?[A-Z]', code):
            continue
        for call in ast.walk(ast.parse(path.read_text())):
            # The reason of a snooze is free text, and not the reason of an error.
            if not isinstance(call, ast.Call) or ast.unparse(call.func) == "Snooze":
                continue
            for keyword in call.keywords:
                # A constant for a reason is named after its value.
                reason = ast.unparse(keyword.value).strip("'") if keyword.arg == "reason" else ""
                if re.fullmatch("[A-Z][A-Z_]+", reason):
                    classes = reasons[reason]
                    match call.args:
                        case [ast.Attribute(ast.Name("StatusCode"), status), *_]:
                            classes.add(type(error_from_status(Code[status], "", reason)))
    return dict(reasons)
