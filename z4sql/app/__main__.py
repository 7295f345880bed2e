"""Runs ``z4-worker`` as ``python -m z4sql.app``."""

from z4sql.app.command import main

if __name__ == "__main__":
    main()
