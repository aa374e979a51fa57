"""A certificate in a PostgreSQL URL makes TLS mandatory."""

from types import SimpleNamespace

import pytest

from litepost._postgres import url


@pytest.fixture(autouse=True)
def driver(monkeypatch):
    monkeypatch.delenv("PGSSLMODE", raising=False)
    monkeypatch.setattr(url, "_library", lambda: SimpleNamespace(connect=str, ProgrammingError=LookupError))


@pytest.mark.parametrize(
    ("address", "addition"),
    [
        ("h/d", ""),
        ("h/d?sslrootcert=ca.pem", "&sslmode=require"),
        ("h/d?sslmode=allow&sslcert=own.pem", "&sslmode=require"),
        ("h/d?sslmode=verify-full&sslrootcert=ca.pem", ""),
        ("h/d?sslrootcert=system", ""),
        ("/d?sslmode=disable&sslrootcert=ca.pem", ""),
    ],
)
def test_a_certificate_raises_a_weaker_mode(address, addition):
    assert url.connect(f"postgres://u:p@{address}") == f"postgresql://u:p@{address}{addition}"


def test_the_environment_keeps_its_stricter_mode(monkeypatch):
    monkeypatch.setenv("PGSSLMODE", "verify-full")
    assert "sslmode" not in url.connect("postgres://h/d?sslrootcert=ca.pem")


def test_a_certificate_beside_disabled_tls_is_refused():
    with pytest.raises(ValueError, match="TLS is disabled"):
        url.connect("postgres://h/d?sslmode=disable&sslrootcert=ca.pem")
