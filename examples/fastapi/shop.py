"""A FastAPI application on PostgreSQL that confirms orders in the background.

Install fastapi, uvicorn, sqlalchemy[asyncio] and psycopg. Then run these commands in this directory, each in
its own terminal, with DATABASE_URL set to a value such as postgresql+psycopg://localhost/shop:

    z4 dev
    z4-worker shop:app
    uvicorn shop:api
    curl -X POST 'localhost:8000/orders?item=lamp' -H 'x-request-id: 42'
    curl localhost:8000/orders/1
"""

import os
import uuid
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager
from contextvars import ContextVar

from fastapi import FastAPI, HTTPException, Request, Response
from sqlalchemy import func, select
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column

from z4sql.app import App
from z4sql.client import Attempt

Sessions = async_sessionmaker(expire_on_commit=False)
request_id: ContextVar[str] = ContextVar("request_id", default="")


class Base(DeclarativeBase):
    pass


class Order(Base):
    __tablename__ = "orders"

    id: Mapped[int] = mapped_column(primary_key=True)
    item: Mapped[str]
    confirmed_for_request: Mapped[str | None]


@asynccontextmanager
async def lifespan(_: object) -> AsyncIterator[None]:
    """Open a pool in each process of the web server and of the worker."""
    engine = create_async_engine(os.environ["DATABASE_URL"])
    Sessions.configure(bind=engine)
    try:
        async with engine.begin() as connection:
            # A real application uses migrations. The lock lets several processes start together.
            await connection.execute(select(func.pg_advisory_xact_lock(1)))
            await connection.run_sync(Base.metadata.create_all)
        yield
    finally:
        await engine.dispose()


def send_request_id(metadata: dict[str, str]) -> None:
    metadata["http_request_id"] = request_id.get()


@contextmanager
def restore_request_id(attempt: Attempt) -> Iterator[None]:
    request_id.set(attempt.task.metadata.get("http_request_id", ""))
    yield


api = FastAPI(lifespan=lifespan)
app = App("shop", lifespan=lifespan, on_enqueue=[send_request_id], middleware=[restore_request_id])


@app.task(max_attempts=5, attempt_timeout=30)
async def confirm_order(order_id: int) -> None:
    async with Sessions.begin() as session:
        order = await session.get_one(Order, order_id)
        order.confirmed_for_request = request_id.get()


@api.middleware("http")
async def assign_request_id(
    request: Request, call_next: Callable[[Request], Awaitable[Response]]
) -> Response:
    request_id.set(request.headers.get("x-request-id", uuid.uuid4().hex)[:100])
    return await call_next(request)


@api.post("/orders")
async def place_order(item: str) -> dict[str, object]:
    async with Sessions.begin() as session:
        session.add(order := Order(item=item))
    # After the commit, the worker can see the row. To survive a crash at this point, use examples/outbox.
    handle = await confirm_order.enqueue_async(order.id)
    return {"order_id": order.id, "task_id": handle.id}


@api.get("/orders/{order_id}")
async def get_order(order_id: int) -> dict[str, object]:
    async with Sessions() as session:
        if (order := await session.get(Order, order_id)) is None:
            raise HTTPException(404)
    return {"item": order.item, "confirmed_for_request": order.confirmed_for_request}
