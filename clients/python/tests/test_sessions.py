"""The event goes into the transaction that holds the session's rows."""

from __future__ import annotations

import sys

import pytest
from sqlalchemy import Column, Integer, create_engine, text
from sqlalchemy.orm import Session, declarative_base

import litepost
from conftest import log
from litepost.inbox import Inbox

Base = declarative_base()


class Order(Base):
    __tablename__ = "orders"
    id = Column(Integer, primary_key=True)


class User(Base):
    __tablename__ = "users"
    id = Column(Integer, primary_key=True)


@pytest.fixture
def engines(path):
    """The shop, which has an outbox, and another database."""
    pair = create_engine(f"sqlite:///{path}"), create_engine(f"sqlite:///{path.parent}/users.db")
    User.__table__.create(pair[1])
    yield pair
    for engine in pair:
        engine.dispose()


@pytest.mark.parametrize("default", [False, True])
@pytest.mark.parametrize("flush", [False, True])
@pytest.mark.parametrize("both", [False, True])
def test_several_binds(engines, path, default, flush, both):
    shop, users = engines
    if both:
        litepost.migrate(users)
    for end in ("rollback", "commit"):
        with Session(users if default else None, binds={Order: shop, User: users}) as session:
            session.get(User, 1)
            session.add(Order())
            if flush:
                session.flush()
            litepost.enqueue(session, "t", end)
            getattr(session, end)()
    assert log(path) == [(1, "t", "commit")]


def test_no_database_is_guessed(engines, path):
    shop, users = engines
    with Session(shop, binds={User: users}) as session, pytest.raises(litepost.NotMigrated, match="has changed"):
        session.add(User())
        litepost.enqueue(session, "t", "x")
    with Session(binds={Order: shop, User: users}) as session, session.begin():
        litepost.enqueue(session, "t", "the only outbox")
    litepost.migrate(users)
    with Session(binds={Order: shop, User: users}) as session:
        session.add_all([Order(), User()])
        for attempt in (lambda: litepost.enqueue(session, "t", "x"), lambda: litepost.migrate(session)):
            with pytest.raises(litepost.LitepostError, match="bind_arguments"):
                attempt()
    assert log(path) == [(1, "t", "the only outbox")]


def test_a_savepoint_before_the_first_write_does_not_commit(engines, path):
    with Session(engines[0]) as session:
        for end, events, orders in (("rollback", [], 0), ("commit", ["a", "c"], 1)):
            with session.begin_nested():
                session.add(Order())
                session.flush()
                with session.begin_nested():
                    litepost.enqueue(session, "t", "a")
            with session.begin_nested() as nested:
                litepost.enqueue(session, "t", "b")
                nested.rollback()
            litepost.enqueue(session, "t", "c")
            assert log(path) == []
            getattr(session, end)()
            assert [row[2] for row in log(path)] == events
            assert session.scalar(text("SELECT count(*) FROM orders")) == orders


def install(inbox, engine):
    with engine.connect() as connection:
        connection.connection.executescript(inbox.schema("sqlite"))


def test_a_claim_without_a_default_bind_goes_to_the_only_inbox(engines):
    shop, users = engines
    inbox = Inbox()
    install(inbox, shop)
    for binds, first in (({Base: shop}, True), ({User: users, Order: shop}, False)):
        with Session(binds=binds) as session, session.begin():
            assert inbox.claim(session, "s", "1") is first
    install(inbox, users)
    with Session(binds=binds) as session, session.begin(), pytest.raises(litepost.LitepostError, match="bind_arg"):
        inbox.claim(session, "s", "1")


def test_a_savepoint_with_only_a_claim_does_not_commit(engines):
    inbox = Inbox()
    install(inbox, engines[0])
    with Session(engines[0]) as session:
        for end, first in (("rollback", True), ("commit", True), ("commit", False)):
            with session.begin_nested():
                assert inbox.claim(session, "s", "1") is first
            getattr(session, end)()


@pytest.mark.parametrize("bind_key", [None, "shop"])
def test_flask_sqlalchemy(path, bind_key):
    from flask import Flask
    from flask_sqlalchemy import SQLAlchemy

    app = Flask(__name__, instance_path=str(path.parent))
    app.config["SQLALCHEMY_BINDS"] = {None: "sqlite://", bind_key: f"sqlite:///{path}"}
    db = SQLAlchemy(app)

    class Sale(db.Model):
        __tablename__, __bind_key__ = "orders", bind_key
        id = db.Column(db.Integer, primary_key=True)

    with app.app_context():
        litepost.migrate(db.session)
        for end in ("rollback", "commit"):
            db.session.add(Sale())
            litepost.enqueue(db.session, "t", end)
            getattr(db.session, end)()
        for engine in db.engines.values():
            engine.dispose()
    assert log(path) == [(1, "t", "commit")]


@pytest.mark.skipif(sys.version_info < (3, 11), reason="SQLModel needs Python 3.11")
def test_sqlmodel(engines, path):
    import sqlmodel

    with sqlmodel.Session(engines[0]) as session:
        for end in ("rollback", "commit"):
            session.add(Order())
            litepost.enqueue(session, "t", end)
            getattr(session, end)()
    assert log(path) == [(1, "t", "commit")]
