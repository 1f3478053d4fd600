"""Inserts the rows 1, 2, 3, ... with one Python driver, and ends at the first error.

Usage: drivers.py NAME SETUP. libpq's variables name the server. SETUP is the SQL for each new connection.
"""

import asyncio
import itertools
import sys
import time
from collections.abc import Iterator

NAME, SETUP = sys.argv[1:]
INSERT = "INSERT INTO numbered VALUES (%s, %s)"
PAUSE = 0.1


def numbers() -> Iterator[int]:
    for number in itertools.count(1):
        yield number
        time.sleep(PAUSE)


def with_psycopg() -> None:
    import psycopg

    with psycopg.connect(prepare_threshold=2) as connection:
        connection.execute(SETUP)
        connection.commit()
        for number in numbers():
            if NAME == "psycopg-pipeline":
                with connection.pipeline():
                    connection.execute("SELECT %s::int", [number])
                    connection.execute(INSERT, [NAME, number])
            elif NAME == "psycopg-copy":
                with connection.cursor().copy("COPY numbered FROM STDIN") as copy:
                    copy.write_row([NAME, number])
            else:
                connection.execute(INSERT, [NAME, number])
            connection.commit()


async def with_asyncpg() -> None:
    import asyncpg

    connection = await asyncpg.connect()
    await connection.execute(SETUP)
    insert = await connection.prepare("INSERT INTO numbered VALUES ($1, $2) RETURNING number")
    for number in itertools.count(1):
        assert await insert.fetchval(NAME, number) == number
        # This leaves the connection idle without a Sync.
        echo = await connection.prepare("SELECT $1::int")
        await asyncio.sleep(PAUSE)
        assert await echo.fetchval(number) == number


def with_sqlalchemy() -> None:
    import psycopg
    from sqlalchemy import create_engine, event, func, select
    from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

    class Base(DeclarativeBase):
        pass

    class Row(Base):
        __tablename__ = "numbered"
        writer: Mapped[str] = mapped_column(primary_key=True)
        number: Mapped[int] = mapped_column(primary_key=True)

    size = 3
    engine = create_engine("postgresql+psycopg://", pool_size=size)
    opened = itertools.count(1)

    @event.listens_for(engine, "connect")
    def set_up(connection: psycopg.Connection, _record: object) -> None:
        assert next(opened) <= size, "the pool has replaced a connection"
        connection.execute(SETUP)
        connection.commit()

    # The pool then uses its connections in turn.
    for connection in [engine.connect() for _ in range(size)]:
        connection.close()
    for number in numbers():
        with Session(engine) as session, session.begin():
            session.add(Row(writer=NAME, number=number))
            assert session.scalar(select(func.count()).where(Row.writer == NAME)) == number


if NAME == "asyncpg":
    asyncio.run(with_asyncpg())
elif NAME == "sqlalchemy":
    with_sqlalchemy()
else:
    with_psycopg()
