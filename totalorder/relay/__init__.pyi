# The public names. Type checkers read this file, and lazy_loader imports each name on first use.
from .client.readers import AsyncRelayReader as AsyncRelayReader, RelayReader as RelayReader
from .core.errors import AccessDenied as AccessDenied, RelayUnavailable as RelayUnavailable
