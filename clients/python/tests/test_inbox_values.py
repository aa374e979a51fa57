"""Results that are not bytes, and the names of dialects."""

import pytest

from litepost.inbox import Inbox


@pytest.mark.parametrize(
    ("result", "expected"),
    [(7, b"7"), (0, b"0"), (-1.5, b"-1.5"), ('{"name": "Zoë"}', '{"name": "Zoë"}'.encode()), (b"\0\xff", b"\0\xff")],
)
def test_a_recorded_text_or_number_comes_back_as_its_text(conn, result, expected):
    inbox = Inbox(results=True)
    conn.executescript(inbox.schema("sqlite"))
    conn.execute("BEGIN")
    inbox.claim(conn, "orders", "1")
    inbox.record(conn, "orders", "1", result)

    assert inbox.claim_or_answer(conn, "orders", "1") == (False, expected)


@pytest.mark.filterwarnings("error::UserWarning")
def test_postgresql_is_a_dialect_and_an_unknown_one_gets_a_warning():
    inbox = Inbox()
    assert inbox.schema("postgresql") == inbox.schema("pg") == inbox.schema("postgres")
    assert inbox.schema("mariadb") == inbox.schema("mysql")

    with pytest.warns(UserWarning, match="unknown dialect 'sqlite3'") as caught:
        assert inbox.schema("sqlite3") == inbox.schema("sqlite")
    assert caught[0].filename == __file__
