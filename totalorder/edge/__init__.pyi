# The public names. Type checkers read this file, and lazy_loader imports each name on first use.
from .core.events import EdgeEvent as EdgeEvent, Missed as Missed, Place as Place
from .faults import Faults as Faults
from .group import EdgeGroup as EdgeGroup
from .keys import generate_key as generate_key
from .uplink import Uplink as Uplink
