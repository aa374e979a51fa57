"""Alembic's batch mode on app.db. Each batch creates a new table, copies the rows, and drops the old table."""

import sys

import sqlalchemy as sa
from alembic.migration import MigrationContext
from alembic.operations import Operations


def install(op):
    op.create_table(
        "account",
        sa.Column("id", sa.Integer, primary_key=True),
        sa.Column("name", sa.String(20), nullable=False),
        sa.Column("fax", sa.String(20)),
        sa.Column("credit", sa.Integer),
        sa.UniqueConstraint("fax", name="one_fax"),
    )
    op.execute("INSERT INTO account VALUES (1, 'ada', '1', 7), (2, 'bob', '2', NULL), (3, 'cy', NULL, NULL)")


def upgrade(op):
    with op.batch_alter_table("account", recreate="always") as batch:
        batch.add_column(sa.Column("plan", sa.String(10), nullable=False, server_default="free"))
        batch.drop_constraint("one_fax")
        batch.drop_column("fax")
    op.execute("UPDATE account SET plan = 'pro' WHERE id = 1")
    op.execute("UPDATE account SET credit = 0 WHERE credit IS NULL")
    op.execute("DELETE FROM account WHERE id = 2")
    with op.batch_alter_table("account") as batch:
        batch.alter_column("name", new_column_name="login", type_=sa.String(80))
        batch.alter_column("credit", nullable=False)
    with op.batch_alter_table("account") as batch:
        batch.create_unique_constraint("one_login", ["login"])
    op.execute("INSERT INTO account (id, login, credit) VALUES (4, 'dee', 0)")
    op.execute("REPLACE INTO account (id, login, credit) VALUES (5, 'cy', 1)")


with sa.create_engine("sqlite:///app.db", connect_args={"timeout": 60}).begin() as connection:
    {"install": install, "upgrade": upgrade}[sys.argv[1]](Operations(MigrationContext.configure(connection)))
