"""A pool of SQLAlchemy or asyncpg for scripts/long/rotations, set up as docs/reference/rotator.md says."""

import asyncio
import importlib
import sys
import time
from pathlib import Path

STOP = Path("stop")


def sqlalchemy() -> None:
    """The default pool keeps its session for ever."""
    engine = importlib.import_module("sqlalchemy").create_engine("postgresql+psycopg2://")
    while not STOP.exists():
        with engine.connect() as session:
            print(session.exec_driver_sql("SELECT session_user").scalar(), flush=True)
        time.sleep(0.1)


async def asyncpg() -> None:
    """This pool logs in again every two seconds."""
    driver = importlib.import_module("asyncpg")
    async with driver.create_pool("postgresql://?service=db", min_size=1, max_queries=40) as pool:
        while not STOP.exists():
            print(await pool.fetchval("SELECT session_user"), flush=True)
            await asyncio.sleep(0.1)


if sys.argv[1] == "sqlalchemy":
    sqlalchemy()
else:
    asyncio.run(asyncpg())
