"""docs/write-events/flask.md."""

from guides import Project

FAILING_JOB = """
@jobs.job(max_attempts=1)
def add_and_fail() -> None:
    db.session.add(Order(email="never@example.com"))
    raise RuntimeError
"""
LATE_VIEW = """
    @app.post("/late")
    def enqueue_late():
        send_receipt.enqueue(db.session, db.session.get_one(Order, 1).id)
        return {}

    return app
"""
ENQUEUE_AFTER_COMMIT = """
from app import create_app
from jobs import add_and_fail, send_receipt
from models import Order, db

with create_app().app_context():
    order = db.session.get_one(Order, 1)
    add_and_fail.enqueue(db.session)
    db.session.commit()
    send_receipt.enqueue(db.session, order.id)
"""


def test_the_guide(tmp_path, program, empty_postgres):
    project = Project("flask", tmp_path, program)
    blocks = project.blocks
    (tmp_path / "jobs.py").write_text(blocks["jobs.py"] + FAILING_JOB)
    (tmp_path / "app.py").write_text(blocks["app.py"].replace("    return app\n", LATE_VIEW))
    (tmp_path / "late.py").write_text(ENQUEUE_AFTER_COMMIT)

    with project.serve(blocks["develop"], "Running on") as wait_for:
        project.shell(blocks["order"])
        wait_for("receipt to ada@example.com")
    assert "1 passed" in project.shell(blocks["test"])

    project.shell('uv add "psycopg[binary]"')
    project.env["DATABASE_URL"] = "postgresql+psycopg:" + empty_postgres.partition(":")[2]
    with project.serve(blocks["deploy"], "Listening at") as wait_for:
        project.shell(blocks["order"])
        wait_for("receipt to ada@example.com")

        assert "Internal Server Error" in project.shell(blocks["order"].replace("orders", "late").replace("--fail", ""))
        assert "late.py:10, was not stored" in project.shell("! uv run --no-sync python late.py 2>&1")
        wait_for("became a dead letter")
        assert '"id":2' in project.shell(blocks["order"].replace("ada", "bob"))
        wait_for("receipt to bob@example.com")
