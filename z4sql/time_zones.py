"""Loads time zones from the newer of two sets of rules: the package tzdata, and the host's files.

`zoneinfo` always prefers the host's files, however old they are. This module never changes that search path,
which belongs to the application that imports z4.
"""

import re
import zoneinfo
from functools import cache
from importlib import resources
from pathlib import Path
from typing import Final, NamedTuple
from zoneinfo import ZoneInfo

import tzdata

_VERSION_FILES: Final = ("tzdata.zi", "+VERSION")
"""The files that start with the version of a host's rules, on Linux and on macOS."""
_VERSION: Final = re.compile(r"(?:# version )?(\d{4}[a-z]+)")


class ZoneRules(NamedTuple):
    """A release of the IANA time zone database.

    Attributes:
        version: The name of the release, such as ``2025b``. Later releases have greater names.
        directory: The host's directory that has the rules, or None for the package tzdata.
    """

    version: str
    directory: str | None = None

    @property
    def source(self) -> str:
        """The origin of the rules, for the log."""
        return self.directory or "the package tzdata"

    @property
    def environment(self) -> dict[str, str]:
        """The variables that make `zoneinfo` use these rules in a new process."""
        return {"PYTHONTZPATH": self.directory or ""}


@cache
def choose_rules() -> ZoneRules:
    """Return the newer of the host's rules and the package's. Rules without a version count as older."""
    packaged = ZoneRules(tzdata.IANA_VERSION)

    # `zoneinfo` reads each zone from the first directory that has it.
    directory = next((path for path in zoneinfo.TZPATH if Path(path).is_dir()), None)
    if directory is None:
        return packaged

    host_version = _read_version(Path(directory))
    if host_version > packaged.version:
        return ZoneRules(host_version, directory)
    return packaged


def _read_version(directory: Path) -> str:
    """Return the version of the rules in ``directory``, or an empty string if it is unknown."""
    for name in _VERSION_FILES:
        try:
            with (directory / name).open(errors="replace") as file:
                first_line = file.readline()
        except OSError:
            continue

        found = _VERSION.match(first_line)
        if found is not None:
            return found[1]
    return ""


def load_zone(name: str) -> ZoneInfo:
    """Return the time zone ``name`` with the rules of `choose_rules`.

    Raises:
        KeyError: If there is no such zone.
        ValueError: If the name or the zone's file is invalid.
        OSError: If the file cannot be read.
    """
    # Some hosts have additional names, such as posix/Europe/Berlin, which a stored schedule may use.
    if choose_rules().directory is not None or name not in _list_packaged_zones():
        return ZoneInfo(name)
    return _load_packaged_zone(name)


@cache
def _list_packaged_zones() -> frozenset[str]:
    return frozenset(resources.files(tzdata).joinpath("zones").read_text().split())


@cache
def _load_packaged_zone(name: str) -> ZoneInfo:
    with resources.files(tzdata).joinpath(f"zoneinfo/{name}").open("rb") as file:
        return ZoneInfo.from_file(file, key=name)
