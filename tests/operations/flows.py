"""Start a workflow for an operator to inspect."""


def start(flows, body, **options):
    result = flows._task("flow", body).apply_async(**options)
    flows.work()
    return result
