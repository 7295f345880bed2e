"""Builds the endpoint of ``z4 push`` from command-line arguments."""

import argparse
import os
from base64 import b64encode
from unittest.mock import patch

from z4sql.cli.tasks.push import Endpoint, add_flags


def create_endpoint(url: str, *flags: object) -> Endpoint:
    parser = argparse.ArgumentParser()
    add_flags(parser)
    with patch.dict(os.environ, Z4_PUSH_SECRET=f"whsec_{b64encode(bytes(32)).decode()}"):
        return Endpoint(parser.parse_args(["--to", url, *map(str, flags)]))
