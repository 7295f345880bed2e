"""Registers the URL scheme ``z4`` with kombu, Celery's messaging library.

kombu has no entry point for transports, but it loads the group ``kombu.serializers`` before Celery connects.
Every kombu application in the environment therefore imports this module, whichever broker it uses, so the
module must not import the transport.
"""

from typing import Final

from kombu.transport import TRANSPORT_ALIASES

TRANSPORT_ALIASES["z4"] = "z4sql.contrib.celery:Transport"

NO_SERIALIZER: Final = (None, None, "application/x-z4")
"""The value of the entry point. Without an encoder and a decoder, it cannot be used as a serializer."""
