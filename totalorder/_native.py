"""Imports the compiled build of a module in place of its source, if the installation has one (ADR 27).

A build's file name contains a checksum of its sources. Python's own import ignores such a file, and this one finds only
the build of the present sources, so a stale build never runs. setup.py runs this file, which therefore imports only the
standard library.
"""

from collections.abc import Sequence
from importlib.machinery import EXTENSION_SUFFIXES, ExtensionFileLoader, ModuleSpec, PathFinder, SourceFileLoader
from importlib.util import spec_from_file_location
from pathlib import Path
from types import ModuleType
from zlib import crc32

MODULES = (
    "totalorder.kafka.block.records",
    "totalorder.kafka.decoding.kernel",
    "totalorder.sequencer.wire.loops.kernel",
    "totalorder.service.handling.digests",
    "totalorder.service.handling.open_rows",
    "totalorder.service.rows.converters",
    "totalorder.subscriber.live.ordering.run_kernel",
    "totalorder.subscriber.live.ordering.slice_kernel",
)
"""The modules that Cython compiles at installation. A .pxd file beside a module gives its C types.

Each must also run as Python while the others are compiled, so none may cimport another.
"""
REMEDY = (
    "Install a C compiler and Python's headers (Debian, Ubuntu: gcc libc6-dev python3-dev). Then install totalorder "
    "again from its source, with pip install --force-reinstall --no-deps --no-cache-dir. In a checkout, run make setup."
)
_SUFFIX = EXTENSION_SUFFIXES[0]


def source_of(module: str, checkout: Path = Path()) -> Path:
    """Returns a module's file in a checkout, where some packages are beside `totalorder/`."""
    path = Path(*module.split(".")).with_suffix(".py")
    return checkout / (path if (checkout / path).exists() else path.relative_to("totalorder"))


def inputs_of(source: Path) -> list[Path]:
    """Returns the files that a module is compiled from."""
    return [source, *sorted(source.parent.glob("[!.]*.pxd")), *sorted(source.parent.glob("[!.]*.h"))]


def build_of(source: Path) -> Path:
    """Returns the path of the build of the present sources for this Python. It may not exist."""
    checksum = crc32(b"".join(path.read_bytes() for path in inputs_of(source)))
    return source.with_name(f"{source.stem}-{checksum:08x}{_SUFFIX}")


def stale_builds(build: Path) -> list[Path]:
    """Returns the builds beside this one that are from other versions of the module's sources."""
    stem = build.name.partition("-")[0]
    return [path for path in build.parent.glob(f"{stem}-*{_SUFFIX}") if path != build]


def is_compiled(module: ModuleType) -> bool:
    """Returns whether a module was loaded from its build."""
    return (module.__file__ or "").endswith(_SUFFIX)


class BuildFinder:
    """The import hook. It handles only `MODULES`."""

    @staticmethod
    def find_spec(name: str, path: Sequence[str] | None = None, _target: object = None) -> ModuleSpec | None:
        """Returns the spec of the module's build, or None to import its source."""
        spec = PathFinder.find_spec(name, path) if name in MODULES else None
        if spec is None or not isinstance(spec.loader, SourceFileLoader):
            return None

        build = build_of(Path(spec.loader.path))
        if not build.exists():
            if stale_builds(build):
                _warn(name, "its source has changed since it was compiled", "Run make setup, or repeat pip install.")
            return None

        loader = ExtensionFileLoader(name, str(build))
        compiled = spec_from_file_location(name, build, loader=loader)
        assert compiled is not None
        try:
            loader.create_module(compiled)  # This links the file, and does not run the module.
        except ImportError as error:
            _warn(name, f"its build cannot be loaded ({error})", REMEDY)
            return None
        return compiled


def _warn(module: str, cause: str, remedy: str) -> None:
    import logging  # `import totalorder` stays fast without it.

    logging.getLogger("totalorder").warning("%s runs as Python, which is slower, because %s. %s", module, cause, remedy)
