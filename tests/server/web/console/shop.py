"""The application in the console's screenshots. Its release 2.4.0 cannot parse foreign phone numbers."""

import logging

from z4sql.app import App

log = logging.getLogger("shop")


def parse_phone(phone: str) -> int:
    if not phone.startswith("+1 "):
        raise ValueError(f"cannot parse the phone number {phone}")
    return int(phone.replace(" ", ""))


def create_app(endpoint: str, release: str) -> App:
    app = App("shop", endpoint, release=release)

    @app.task(max_attempts=2, min_backoff=300, max_backoff=300)
    def send_receipt(email: str, order: int, phone: str) -> None:
        log.info("sending the receipt for order %d", order)
        if release == "2.4.0":
            parse_phone(phone)

    @app.task
    def send_welcome(email: str) -> None:
        log.info("welcoming %s", email)

    @app.task
    def charge_card(email: str, order: int) -> None:
        log.info("charging %s for order %d", email, order)

    @app.task
    def request_review(email: str, order: int) -> None:
        log.info("requesting a review of order %d from %s", order, email)

    return app
