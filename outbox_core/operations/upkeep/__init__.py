"""The periodic work of a deployment, which beat or a worker starts."""
