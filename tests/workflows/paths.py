"""Versions of a workflow that take different paths."""


def reviewed(service, step):
    service.do(step, "ask")
    if step.wait_for("review"):
        service.do(step, "pay")


def pays(service, step):
    service.do(step, "pay")


def returns(_service, _step):
    return "paid"


def waits_elsewhere(_service, step):
    step.wait_for("approval")


def replaces(service, _step):
    service.task.replace(service.flows.value.s("pay"))
