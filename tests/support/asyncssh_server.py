"""Serves a folder over SFTP on loopback, and prints the port. The arguments are the folder and, optionally, the
largest size of a file."""

import asyncio
import os
import sys
from functools import partial


async def serve(folder: str, file_size_limit: str | None = None) -> None:
    import resource

    import asyncssh

    class Login(asyncssh.SSHServer):
        def password_auth_supported(self):
            return True

        def validate_password(self, username, password):
            return (username, password) == ("me", "word")

    if file_size_limit is not None:
        resource.setrlimit(resource.RLIMIT_FSIZE, (int(file_size_limit), int(file_size_limit)))
    key = asyncssh.generate_private_key("ssh-ed25519")
    files = partial(asyncssh.SFTPServer, chroot=os.fsencode(folder))
    server = await asyncssh.listen("127.0.0.1", 0, server_factory=Login, server_host_keys=[key], sftp_factory=files)
    print(server.get_port(), flush=True)
    await server.wait_closed()


if __name__ == "__main__":
    asyncio.run(serve(*sys.argv[1:]))
