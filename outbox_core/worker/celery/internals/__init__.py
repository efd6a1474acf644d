"""Every patch and private name of Celery, kombu, billiard, py-amqp and redis-py that a worker needs, by library.

Each applies to all supported versions unless it names some. Check them when a new version is released.
"""
