"""Helpers for the tests of `run_once`."""

import psycopg
import psycopg2
from sqlalchemy import NullPool, create_engine
from sqlalchemy.orm import Session


def outcome(flows, function, **options):
    result = flows.flow(function, **options).delay()
    flows.work()
    return flows.result(result)


def connect(kind, url):
    if kind == "psycopg":
        return psycopg.connect(url)
    if kind == "psycopg2":
        return psycopg2.connect(url)
    engine = create_engine(url.replace(":", "+psycopg:", 1), poolclass=NullPool)
    return Session(engine) if kind == "session" else engine.connect()
