"""A runtime hook for PyInstaller. It lets a frozen executable act as the node process of `share=True`."""

from pathlib import Path


def hook_dirs() -> list[str]:
    """Return the folders with hooks. PyInstaller finds this function through the entry point `pyinstaller40`."""
    return [str(Path(__file__).parent)]
