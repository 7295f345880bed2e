"""The code that fails in every interface."""

import logging


class MaskingFormatter(logging.Formatter):
    def format(self, record):
        return super().format(record).replace("sk_live_4242", "***")


handler = logging.StreamHandler()
handler.setFormatter(MaskingFormatter())
log = logging.getLogger("shop")
log.addHandler(handler)
log.setLevel(logging.INFO)
log.propagate = False


class GatewayError(Exception):
    """An exception that cannot be pickled."""

    def __init__(self, status, customer):
        super().__init__(f"{status} for {customer}")


def charge(customer, attempt):
    secret = "local variable"  # noqa: F841
    log.info("using %s", "sk_live_4242")
    log.info("charging %s in attempt %d", customer, attempt)
    if customer == "solvent":
        return
    if attempt == 1:
        raise KeyError(customer)
    raise GatewayError(502, customer)
