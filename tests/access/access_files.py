"""Access files for tests."""

import os
from pathlib import Path

from z4sql.access.users import (
    UserStore,
    format_password_hashes,
    password_hashes,
    token_hash,
)

TOKEN = "z4_" + "t" * 43
CONTENT = f"""
peer_token = "between peers"

[users.mailer]
roles = ["produce", "consume"]
namespaces = ["welcome_*", "billing"]
tokens = ["{token_hash(TOKEN).hex()}"]

[users.grafana]
roles = ["read"]
passwords = ["{format_password_hashes(password_hashes("secret"))}"]
max_connections = 3
"""


def replace_file(path: Path, content: str) -> None:
    fresh = path.with_suffix(".new")
    fresh.write_text(content)
    os.replace(fresh, path)


def create_book(directory: Path, *names: str) -> UserStore:
    """Create users whose token and password are equal to their name."""
    path = directory / "access.toml"
    path.write_text(
        "".join(
            f'[users.{name}]\nroles = ["read"]\ntokens = ["{token_hash(name).hex()}"]\n'
            f'passwords = ["{format_password_hashes(password_hashes(name))}"]\n'
            for name in names
        )
    )
    return UserStore(path)
