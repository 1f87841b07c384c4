"""The tasks for the worker in test_celery.py. CELERY_BROKER_URL names the broker."""

import os
import pathlib
import signal

from celery import Celery, Task

app = Celery("tasks", backend="rpc://")
app.conf.update(task_acks_late=True, task_reject_on_worker_lost=True)


@app.task
def add(a: int, b: int) -> int:
    return a + b


@app.task(bind=True)
def succeed_at_third_attempt(self: Task) -> int:
    if self.request.retries < 2:
        raise self.retry(countdown=0.1)
    return self.request.retries


@app.task
def kill_the_first_worker(mark: str) -> str:
    if not pathlib.Path(mark).exists():
        pathlib.Path(mark).touch()
        os.kill(os.getpid(), signal.SIGKILL)
    return "survived"
