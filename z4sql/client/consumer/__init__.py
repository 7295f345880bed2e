"""The client side of the ``Consume`` stream, which delivers leased tasks and settles them.

Each module imports only the modules that are listed after it.

- `blocking`: `Consumer` and `Delivery`, the blocking versions of `AsyncConsumer` and `AsyncDelivery`.
- `consumer`: `AsyncConsumer`, the context manager and iterator that applications use.
- `stream`: opens a stream to the leader, monitors it and reconnects.
- `inbox`: the deliveries that have arrived and wait to be iterated.
- `leases`: `AsyncDelivery`, the table of open leases and their automatic renewal.
- `outbox`: everything that is sent to the leader, including requests that wait for a response.
- `credit`: flow control, which bounds the number of open leases.
- `stalls`: detects that this process was paused or its event loop was blocked.
"""
