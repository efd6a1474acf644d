"""`python -m outbox_core.embedded`: print the paths of the server programs, downloading them if needed."""

import sys
from argparse import ArgumentParser

from outbox_core.embedded import EmbeddedServerError, find_mongod, find_redis

if __name__ == "__main__":
    ArgumentParser(description=__doc__).parse_args()
    try:
        sys.stdout.write(f"{find_mongod()}\n{find_redis()}\n")
    except EmbeddedServerError as error:
        sys.exit(f"Error: {error}")
