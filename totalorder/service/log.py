"""The logger of all parts of a service."""

import logging

LOG = logging.getLogger("totalorder.service")
