"""Registers the URL scheme `replidict://` with kombu.

kombu has no entry point for transports, so this is registered as a serializer that has no encoder and no decoder.
Every Celery program imports this module, which is why it is outside the package.

PYTEST_DONT_REWRITE: without this marker, pytest warns if the module was imported before pytest started.
"""

from kombu.transport import TRANSPORT_ALIASES

TRANSPORT_ALIASES.setdefault("replidict", "replidict.contrib.celery.transport:ReplidictTransport")

NO_SERIALIZER = (None, None, "application/x-replidict")
