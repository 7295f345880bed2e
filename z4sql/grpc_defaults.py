"""Sets the environment variables that configure gRPC in the server and the command-line tools.

gRPC reads them once, so each package that is an entry point imports this module before anything else. The
client does not import it, because the log level of gRPC belongs to the application.
"""

import os

# gRPC's fork handlers start threads in the child process, which can abort it.
os.environ.setdefault("GRPC_ENABLE_FORK_SUPPORT", "0")
# Otherwise gRPC logs every failed handshake to stderr, although the caller also receives the error.
os.environ.setdefault("GRPC_VERBOSITY", "ERROR")
