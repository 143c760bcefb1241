"""`result.get()` polls quickly at first, and reports each state of a task as Celery's Redis backend does."""

import itertools
import uuid
from types import SimpleNamespace

import pytest
from celery import Celery, exceptions
from celery.backends.base import KeyValueStoreBackend

from distributed_consistent_cache.contrib.celery import _polling
from support.connecting import TIMEOUT_SECONDS


@pytest.fixture(params=["process", "server"])
def app(request, start_server):
    url = "memory://" if request.param == "process" else f"{start_server().url}?timeout={TIMEOUT_SECONDS}"
    app = Celery("shop", broker="memory://", backend=f"dccache+{url}", set_as_current=False)
    yield app
    if request.param == "server":
        app.backend.cache.close()


class Worker:
    """Runs one of its steps in each pause of a caller. The clock moves only by those pauses."""

    def __init__(self):
        self.steps = []
        self.pauses = []

    def sleep(self, seconds):
        self.pauses.append(seconds)
        if self.steps:
            self.steps.pop(0)()


@pytest.fixture
def worker(monkeypatch):
    worker = Worker()
    monkeypatch.setattr(_polling, "green", worker)
    monkeypatch.setattr(_polling, "time", SimpleNamespace(monotonic=lambda: 0.0))
    return worker


def new_result(app):
    return app.AsyncResult(uuid.uuid4().hex)


def report(result, *numbers):
    for number in numbers:
        result.backend.store_result(result.id, number, "PROGRESS")


def results_of(messages):
    return [message["result"] for message in messages]


@pytest.mark.parametrize("is_group", [False, True])
def test_pause_between_polls_is_at_most_a_tenth_of_the_time_waited_and_at_most_the_interval(app, worker, is_group):
    result = app.ResultSet([new_result(app)]) if is_group else new_result(app)
    intervals = []

    with pytest.raises(exceptions.TimeoutError):
        result.get(timeout=10, on_interval=lambda: intervals.append(1))

    waits = itertools.accumulate(worker.pauses, initial=0)
    assert all(pause <= max(0.001, wait / 10) + 1e-9 for pause, wait in zip(worker.pauses, waits, strict=False))
    assert (max(worker.pauses), sum(worker.pauses)) == (0.5, pytest.approx(10))
    assert len(worker.pauses) < 100
    # For one task, Celery wraps the callback in a promise, which runs once.
    assert len(intervals) in (range(15, 22) if is_group else [1])


def test_every_state_is_reported_in_order_even_between_two_polls(app, worker):
    result = new_result(app)
    messages = []
    report(result, 1)
    worker.steps = [
        lambda: report(result, 2, 2, 3),
        lambda: None,
        lambda: (report(result, 4), app.backend.mark_as_done(result.id, "done")),
    ]

    assert result.get(timeout=10, on_message=messages.append) == "done"
    assert results_of(messages) == [1, 2, 2, 3, 4, "done"]
    assert [message["status"] for message in messages] == ["PROGRESS"] * 5 + ["SUCCESS"]
    assert {message["task_id"] for message in messages} == {result.id}


def test_wait_after_a_timeout_reports_no_state_twice_and_raises_the_failure(app, worker):
    result = new_result(app)
    messages = []
    report(result, 1)
    with pytest.raises(exceptions.TimeoutError):
        result.get(timeout=1, on_message=messages.append)

    worker.steps = [lambda: app.backend.mark_as_failure(result.id, KeyError("gone"))]
    with pytest.raises(KeyError, match="gone"):
        result.get(timeout=1, on_message=messages.append)
    assert [message["status"] for message in messages] == ["PROGRESS", "FAILURE"]


def test_group_reports_the_states_of_all_its_tasks(app, worker):
    first, second = new_result(app), new_result(app)
    messages = []
    worker.steps = [
        lambda: (report(second, 1, 2), app.backend.mark_as_done(second.id, "second")),
        lambda: report(first, 3),
        lambda: app.backend.mark_as_done(first.id, "first"),
    ]

    assert app.ResultSet([first, second]).get(timeout=10, on_message=messages.append) == ["first", "second"]
    assert results_of(messages) == [1, 2, "second", 3, "first"]


@pytest.mark.parametrize("is_group", [False, True])
def test_earlier_tasks_of_a_chain_and_a_chord_are_reported_once_and_in_order(app, worker, is_group):
    first, left, right, last = (new_result(app) for _ in range(4))
    left.parent = right.parent = first
    last.parent = app.GroupResult("header", [left, right])
    result = app.ResultSet([last]) if is_group else last
    messages = []

    def run(task, name):
        report(task, name)
        app.backend.mark_as_done(task.id, name.upper())

    worker.steps = [lambda: (run(first, "a"), run(left, "b"))]
    with pytest.raises(exceptions.TimeoutError):
        result.get(timeout=0.1, on_message=messages.append)

    worker.steps = [lambda: (run(right, "c"), run(last, "d"))]
    result.get(timeout=10, on_message=messages.append)
    assert results_of(messages) == list("aAbBcCdD")


@pytest.mark.parametrize("states", [0, 2, 1003])
def test_forget_deletes_the_progress_of_a_task(app, states):
    result = new_result(app)
    report(result, *range(states))
    app.backend.mark_as_done(result.id, "done")

    result.forget()
    assert [key for key in app.backend.cache if result.id in key] == []


@pytest.mark.parametrize("second_run", [[1], [1, 2], [1, 2, 3]], ids=["shorter", "equal", "longer"])
@pytest.mark.parametrize("has_followed", [False, True])
def test_task_that_another_process_forgot_reports_only_its_next_run(app, worker, has_followed, second_run):
    # It has the same cache, but its own record of what was reported.
    other = Celery("shop", broker="memory://", backend=app.conf.result_backend, set_as_current=False)
    first, last = new_result(other), new_result(other)
    last.parent = first

    def run(numbers):
        for task in (first, last):
            report(task, *numbers)
            other.backend.mark_as_done(task.id, "done")

    def follow():
        messages = []
        app.AsyncResult(last.id, parent=app.AsyncResult(first.id)).get(timeout=10, on_message=messages.append)
        return results_of(messages)

    run([1, 2])
    if has_followed:
        assert follow() == [1, 2, "done"] * 2
    last.forget()

    worker.steps = [lambda: run(second_run)]
    assert follow() == [*second_run, "done"] * 2


def test_state_changes_are_reported_even_if_the_worker_stores_only_its_latest_state(app, worker):
    result = new_result(app)
    messages = []

    def store(number):
        meta = {"status": "PROGRESS", "result": number, "task_id": result.id}
        app.backend.set(app.backend.get_key_for_task(result.id), app.backend.encode(meta))

    worker.steps = [lambda: store(1), lambda: None, lambda: store(2), lambda: app.backend.mark_as_done(result.id, 3)]
    assert result.get(timeout=10, on_message=messages.append) == 3
    assert results_of(messages) == [1, 2, 3]


def test_backend_is_refused_if_celery_lacks_a_method_that_it_overrides(monkeypatch):
    monkeypatch.delattr(KeyValueStoreBackend.__base__, "_apply_chord_incr", raising=False)
    monkeypatch.delattr(KeyValueStoreBackend, "_apply_chord_incr", raising=False)

    with pytest.raises(RuntimeError, match="_apply_chord_incr"):
        _ = Celery("shop", broker="memory://", backend="dccache+memory://", set_as_current=False).backend
