"""The tests of test_uncommitted.py and test_unfinished_session.py, on PostgreSQL."""

import pytest
from sqlalchemy import create_engine

import litepost
from test_uncommitted import (  # noqa: F401
    logged,
    test_a_lost_job_is_reported_once_with_its_line,
    test_a_transaction_that_is_ended_on_purpose_is_not_reported,
    test_an_asynchronous_session_is_watched_too,
)
from test_unfinished_session import (  # noqa: F401
    test_a_job_that_is_discarded_with_the_application_s_own_rows_is_only_logged,
    test_a_lost_job_raises_unless_the_application_does,
    test_an_asynchronous_session_follows_the_same_rule,
)


@pytest.fixture
def engine(empty_postgres):
    litepost.migrate(empty_postgres)
    engine = create_engine("postgresql+psycopg:" + empty_postgres.partition(":")[2])
    yield engine
    engine.dispose()


@pytest.fixture
def async_url(engine):
    return engine.url.set(drivername="postgresql+asyncpg")
