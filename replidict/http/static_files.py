"""Serves the files of the status page. The page gets its data from `/live` and `/kv`.

Rules:

1. The Content-Security-Policy lets the page load files only from this server, and forbids inline scripts.
2. The files contain no data, so a browser can load them without a token. The page then asks the user for the token.
3. The query is ignored, because links from dashboards and mails often add one.
"""

from importlib.resources import files

from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import Response

_TYPES = {"html": "text/html", "css": "text/css", "js": "text/javascript", "svg": "image/svg+xml"}
_POLICY = (
    "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; base-uri 'none'; "
    "form-action 'none'; frame-ancestors 'none'"
)
_HEADERS = {
    "Content-Security-Policy": _POLICY,
    "Cache-Control": "no-cache",
    "Cross-Origin-Opener-Policy": "same-origin",
    "Referrer-Policy": "no-referrer",
    "X-Content-Type-Options": "nosniff",
}


class StatusPage:
    """The endpoints `/` and `/page/NAME`."""

    def __init__(self, *, asks_for_token: bool) -> None:
        found = [each for each in files("replidict.http").joinpath("static").iterdir() if each.is_file()]
        self._files = {each.name: each.read_bytes() for each in found}
        needed = b"yes" if asks_for_token else b"no"
        self._files["index.html"] = self._files["index.html"].replace(b"{{token}}", needed)

    async def index(self, request: Request) -> Response:
        """GET /."""
        return self._file("index.html")

    async def file(self, request: Request) -> Response:
        """GET /page/NAME."""
        name = request.path_params["name"]
        if name not in self._files or name == "index.html":
            raise HTTPException(404)
        return self._file(name)

    def _file(self, name: str) -> Response:
        return Response(self._files[name], headers=_HEADERS, media_type=_TYPES[name.rpartition(".")[2]])
