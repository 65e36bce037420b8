"""Unpacks tar files on every supported version of Python."""

import tarfile


def extract(tar, into):
    """Extract all files, with the safe filter if there is one. Python has it from 3.11.4 on."""
    tar.extraction_filter = getattr(tarfile, "data_filter", None)
    tar.extractall(into)
