"""``python -m litepost.compat`` replaces ``python -m sqloutbox``."""

from .cli import main

if __name__ == "__main__":
    main()
