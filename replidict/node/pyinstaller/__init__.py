"""The runtime hook with which an executable that PyInstaller has built can serve as its own node process."""

from pathlib import Path


def hook_dirs() -> list[str]:
    """Return the folders with hooks. PyInstaller finds this function through the entry point `pyinstaller40`."""
    return [str(Path(__file__).parent)]
