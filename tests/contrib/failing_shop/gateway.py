"""The code that fails in every interface."""

import logging

log = logging.getLogger("shop")
log.setLevel(logging.INFO)
log.propagate = False


class GatewayError(Exception):
    """An exception that cannot be pickled."""

    def __init__(self, status, customer):
        super().__init__(f"{status} for {customer}")


def charge(customer, attempt):
    secret = "local variable"  # noqa: F841
    log.info("charging %s in attempt %d", customer, attempt)
    if customer == "solvent":
        return
    if attempt == 1:
        raise KeyError(customer)
    raise GatewayError(502, customer)
