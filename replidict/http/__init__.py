"""Serves a dict over HTTP, either with `replidict serve`, or as part of another application: see `asgi`.

This needs the extra `replidict[serve]`.
"""

try:
    from replidict.http.app import asgi
except ModuleNotFoundError as error:
    if error.name is None or error.name.startswith("replidict"):
        raise
    advice = "In a clone of replidict, run: pip install '.[serve]'"
    text = f"replidict.http needs {error.name}, from replidict[serve]. {advice}"
    raise ModuleNotFoundError(text, name=error.name) from error

__all__ = ["asgi"]
