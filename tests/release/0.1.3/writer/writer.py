"""A writer that commits each statement by itself."""

import os
import sqlite3
import time
from pathlib import Path


class Writer:
    def __init__(self, path):
        self._db = sqlite3.connect(path, timeout=30, isolation_level=None)

    async def write_batch(self, stmts):
        return [self._execute(sql, args) for sql, args in stmts]

    def _execute(self, sql, args):
        if "last" in args and Path("hang").exists():
            Path("hang").write_text(str(os.getpid()))
            time.sleep(600)
        try:
            cursor = self._db.execute(sql, args)
            return {"ok": True, "rows": cursor.fetchall(), "rows_affected": cursor.rowcount}
        except sqlite3.Error as error:
            return {"ok": False, "error": str(error)}
