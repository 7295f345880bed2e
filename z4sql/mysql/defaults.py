"""The default limits of a query. A process can read them without loading Arrow or the parser."""

from typing import Final

DEFAULT_TIMEOUT_MS: Final = 30_000
DEFAULT_MAX_SCANNED_ROWS: Final = 20_000_000
