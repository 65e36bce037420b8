"""Small servers on loopback that stand for Google Cloud Storage and Azure Blob Storage, for fsspec's real drivers.

Each has one bucket, checks no credentials, and answers only the requests that a small archive needs.
"""

import json
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from email.utils import formatdate
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qsl, quote, unquote, urlsplit

ONLY_LOOPBACK = {"NO_PROXY": "*", "no_proxy": "*", "NO_GCE_CHECK": "true"}
"""Environment variables for the clients. With these and the URL's credentials, a driver contacts no other host."""


class _Handler(BaseHTTPRequestHandler):
    server: ObjectStore

    def log_message(self, *arguments):
        pass

    def parse_request(self):
        is_valid = super().parse_request()
        self.server.on_request()
        url = urlsplit(self.path)
        self.query = dict(parse_qsl(url.query))
        self.name = unquote(url.path.partition(self.before_name)[2])
        return is_valid

    def body(self) -> bytes:
        return self.rfile.read(int(self.headers["Content-Length"]))

    def answer(self, status: int, content: bytes = b"", headers: dict[str, str] | None = None) -> None:
        self.send_response(status)
        for name, value in {"Content-Length": str(len(content)), **(headers or {})}.items():
            self.send_header(name, value)
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(content)

    def listing(self) -> tuple[list[str], list[str]]:
        """Return the objects and the folders that have the request's prefix, and no further slash."""
        prefix = self.query.get("prefix", "")
        rests = [name.removeprefix(prefix) for name in sorted(self.server.objects) if name.startswith(prefix)]
        folders = {f"{prefix}{rest.partition('/')[0]}/" for rest in rests if "/" in rest}
        return [prefix + rest for rest in rests if "/" not in rest], sorted(folders)


class Google(_Handler):
    """The JSON API of Google Cloud Storage."""

    before_name = "/o/"

    @staticmethod
    def url(address: str) -> str:
        return f"gs://bucket/dict?token=anon&endpoint_url=http://{address}"

    def answer_json(self, status: int, content: dict) -> None:
        self.answer(status, json.dumps(content).encode())

    def describe(self, name: str) -> dict[str, str]:
        content, written_at = self.server.objects[name]
        updated = time.strftime("%Y-%m-%dT%H:%M:%S.000Z", time.gmtime(written_at))
        return {"bucket": "bucket", "name": name, "size": str(len(content)), "updated": updated, "timeCreated": updated}

    def do_POST(self):
        body = self.body()
        boundary = body.partition(b"\n")[0]
        metadata, content = (part.partition(b"\n\n")[2] for part in body.split(boundary)[1:3])
        name = json.loads(metadata)["name"]
        self.server.objects[name] = content.removesuffix(b"\n"), time.time()
        self.answer_json(200, self.describe(name))

    def do_GET(self):
        if not self.name:
            names, folders = self.listing()
            self.answer_json(200, {"items": [self.describe(name) for name in names], "prefixes": folders})
        elif self.name not in self.server.objects:
            self.answer_json(404, {"error": {"code": 404, "message": "Not Found"}})
        elif self.query.get("alt") == "media":
            self.answer(200, self.server.objects[self.name][0])
        else:
            self.answer_json(200, self.describe(self.name))

    def do_DELETE(self):
        self.server.objects.pop(self.name, None)
        self.answer(204)


class Azure(_Handler):
    """The REST API of Azure Blob Storage."""

    before_name = "/account/bucket/"

    @staticmethod
    def url(address: str) -> str:
        settings = f"AccountName=account;AccountKey=ZHVtbXk=;BlobEndpoint=http://{address}/account"
        return f"az://bucket/dict?connection_string={quote(settings, safe='')}"

    def describe(self, name: str) -> dict[str, str]:
        content, written_at = self.server.objects[name]
        return {"Content-Length": str(len(content)), "Last-Modified": formatdate(written_at, usegmt=True)}

    def list_blobs(self) -> None:
        names, folders = self.listing()
        entries = [f"<BlobPrefix><Name>{folder}</Name></BlobPrefix>" for folder in folders]
        for name in names:
            fields = self.describe(name) | {"BlobType": "BlockBlob"}
            properties = "".join(f"<{tag}>{text}</{tag}>" for tag, text in fields.items())
            entries.append(f"<Blob><Name>{name}</Name><Properties>{properties}</Properties></Blob>")
        blobs = f"<Blobs>{''.join(entries)}</Blobs>"
        document = f'<EnumerationResults ServiceEndpoint="/" ContainerName="bucket">{blobs}</EnumerationResults>'
        self.answer(200, document.encode(), {"Content-Type": "application/xml"})

    def do_PUT(self):
        self.server.objects[self.name] = self.body(), time.time()
        self.answer(201)

    def do_GET(self):
        if self.query.get("comp") == "list":
            self.list_blobs()
        elif not self.name:  # the properties of the container
            self.answer(200)
        elif self.name not in self.server.objects:
            self.answer(404, headers={"x-ms-error-code": "BlobNotFound"})
        else:
            content = self.server.objects[self.name][0]
            whole = {"Content-Range": f"bytes 0-{len(content) - 1}/{len(content)}", "x-ms-blob-type": "BlockBlob"}
            self.answer(200, content, self.describe(self.name) | whole)

    do_HEAD = do_GET

    def do_DELETE(self):
        self.server.objects.pop(self.name, None)
        self.answer(202)


class ObjectStore(ThreadingHTTPServer):
    def __init__(self, kind: type[Google | Azure]) -> None:
        super().__init__(("127.0.0.1", 0), kind)
        self.url = kind.url(f"127.0.0.1:{self.server_port}")
        """The URL of an archive on this server."""
        self.objects: dict[str, tuple[bytes, float]] = {}
        """The content of each object, and when it was written."""

    def on_request(self) -> None:
        """Called before each answer. A test may replace it."""

    def handle_error(self, request, client_address):
        """Drivers drop the requests whose answers they no longer need."""


@contextmanager
def object_store(kind: type[Google | Azure]) -> Iterator[ObjectStore]:
    """Run a server with an empty bucket."""
    with ObjectStore(kind) as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.05,))
        thread.start()
        try:
            yield server
        finally:
            server.shutdown()
            thread.join()
