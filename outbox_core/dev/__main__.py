"""`python -m outbox_core.dev`: print the paths of the server programs, downloading them if needed."""

import sys
from argparse import ArgumentParser

from outbox_core.dev import EmbeddedServerError, find_mongod, find_postgres, find_redis

if __name__ == "__main__":
    parser = ArgumentParser(description=__doc__)
    parser.add_argument("--postgres", action="store_true", help="find PostgreSQL instead of MongoDB and the broker")
    postgres = parser.parse_args().postgres
    try:
        sys.stdout.write(f"{find_postgres()}\n" if postgres else f"{find_mongod()}\n{find_redis()}\n")
    except EmbeddedServerError as error:
        sys.exit(f"Error: {error}")
