"""Each kind of asynchronous SQL session."""

import asyncio
from contextlib import asynccontextmanager

import psycopg
import sqlalchemy
from psycopg.rows import dict_row
from sqlalchemy.ext.asyncio import AsyncSession, async_scoped_session, async_sessionmaker, create_async_engine

KINDS = ["psycopg", "session+psycopg", "session+asyncpg", "scoped+asyncpg", "connection+psycopg", "connection+asyncpg"]


@asynccontextmanager
async def opened(name, url, *, autocommit=False):
    kind, _, driver = name.partition("+")
    if kind == "psycopg":
        session = await psycopg.AsyncConnection.connect(url, autocommit=autocommit, row_factory=dict_row)
    else:
        options = {"isolation_level": "AUTOCOMMIT"} if autocommit else {}
        engine = create_async_engine(url.replace(":", f"+{driver}:", 1), poolclass=sqlalchemy.NullPool, **options)
        if kind == "scoped":
            session = async_scoped_session(async_sessionmaker(engine), asyncio.current_task)
        else:
            session = AsyncSession(engine) if kind == "session" else await engine.connect()
    try:
        yield session
    finally:
        await session.close()


def run(name, server, scenario, **options):
    async def main():
        async with opened(name, server.url, **options) as session:
            await scenario(session)

    asyncio.run(main())


async def sql(session, statement):
    await session.execute(statement if isinstance(session, psycopg.AsyncConnection) else sqlalchemy.text(statement))
