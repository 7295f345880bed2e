"""A FastAPI application that sends a welcome email in the background. See docs/how-to/write-typed-tasks.md.

Run these commands in this directory, each in its own terminal:

    z4 dev
    z4-worker shop:app
    uvicorn shop:api
    curl localhost:8000/users -H 'content-type: application/json' -d '{"name": "Ada", "email":
    "a@example.com"}'
"""

from datetime import timedelta

from fastapi import FastAPI
from pydantic import BaseModel

from z4sql.app import App

api = FastAPI()
app = App("shop")


class User(BaseModel):
    name: str
    email: str


@app.task(max_attempts=5, timeout=timedelta(seconds=30))
def send_welcome(user: User) -> None:
    print(f"Welcome, {user.name} <{user.email}>!", flush=True)


@app.task(cron="0 3 * * *")
def send_daily_report() -> None:
    print("Sending the daily report.", flush=True)


@api.post("/users")
async def sign_up(user: User) -> dict[str, str]:
    handle = await send_welcome.using(delay=timedelta(seconds=2)).enqueue_async(user)
    return {"task_id": handle.id}
