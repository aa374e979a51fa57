"""docs/write-events/fastapi.md."""

import litepost
from guides import Project

ENQUEUE_AFTER_COMMIT = """
@app.post("/late")
async def enqueue_late(session: RequestSession):
    await session.get(Order, 1)
    await send_receipt.aenqueue(session, 1)
"""


def test_the_guide(tmp_path, program):
    project = Project("fastapi", tmp_path, program)
    blocks = project.blocks
    (tmp_path / "main.py").write_text(blocks["main.py"] + ENQUEUE_AFTER_COMMIT)

    with project.serve(blocks["develop"], "startup complete") as wait_for:
        project.shell(blocks["order"])
        wait_for("receipt from shop@example.com to ada@example.com")

        assert "Internal Server Error" in project.shell(blocks["order"].replace("orders", "late").replace("--fail", ""))
        wait_for("NoTransaction")
    assert "1 passed" in project.shell(blocks["test"])

    database = tmp_path / "production.db"
    (tmp_path / ".env").write_text(f"SENDER=sandbox\nDATABASE_URL=sqlite+aiosqlite:///{database}\n")
    (tmp_path / ".env.local").write_text("SENDER=live\n")
    with project.serve(blocks["deploy"], "startup complete") as wait_for:
        with litepost.Outbox(database) as outbox:
            outbox.enqueue("jobs", {"email": "bob@example.com"}, type="send_reminder")
        wait_for("unknown job")
        project.shell(blocks["order"])
        wait_for("receipt from live to ada@example.com")

        (tmp_path / "jobs.py").write_text(blocks["jobs.py"] + "jobs.job(name='send_reminder')(send_survey)\n")
        project.shell("uv run --no-sync litepost reload")
        wait_for("survey to bob@example.com")
