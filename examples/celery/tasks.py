"""A Celery application on z4. Run these commands in this directory, each in a separate terminal::

    z4 dev
    celery -A tasks worker --loglevel=info
    python tasks.py

If ``z4 dev`` prints an endpoint other than 127.0.0.1:6355, export it as ``Z4_ENDPOINT`` first.
"""

from celery import Celery

URL = "z4:///shop"  # Without a host, the address is Z4_ENDPOINT or 127.0.0.1:6355.

app = Celery("tasks", broker=URL, backend=URL)
app.conf.task_acks_late = True


@app.task
def send_welcome(address: str) -> str:
    if "@" not in address:
        raise ValueError(f"invalid address {address!r}")
    return f"sent to {address}"


if __name__ == "__main__":
    print(send_welcome.delay("ana@example.com").get(timeout=60))
    print(repr(send_welcome.delay("bo").get(timeout=60, propagate=False)))
    send_welcome.apply_async(["cy@example.com"], countdown=86_400)
    print("The namespace shop.celery now has one done, one dead and one scheduled task.")
