"""A worker that uses the low-level client."""

import os

from z4sql.client import Worker

worker = Worker()
worker.handler(f"{os.environ['FLEET']}.plain")(lambda task: task.payload * 2)
worker.run()
