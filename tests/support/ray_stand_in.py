"""A stand-in for the module ``ray``, which runs pickled tasks in this process."""

import pickle
from types import ModuleType, SimpleNamespace


class Crashed(Exception):
    pass


class Ray(ModuleType):
    exceptions = SimpleNamespace(
        WorkerCrashedError=Crashed, NodeDiedError=Crashed, LocalRayletDiedError=Crashed, OutOfMemoryError=Crashed
    )

    def __init__(self, *nodes, after_task=lambda: None):
        super().__init__("ray")
        self.nodes, self.after_task = lambda: [{"Alive": True, "Resources": one} for one in nodes], after_task

    def remote(self, **asked):
        self.asked = asked
        return lambda function: SimpleNamespace(remote=lambda *given: (object(), function, pickle.dumps(given)))

    def wait(self, tasks, timeout):
        return tasks[:1], tasks[1:]

    def get(self, tasks):
        results = [function(*pickle.loads(given)) for _, function, given in tasks]
        self.after_task()
        return results

    def cancel(self, task):
        pass
