"""A chord's callback runs once, with all results, however often its members are delivered.

The tests play the workers: they take messages from Celery's in-memory broker and report results to the backend.
"""

import threading
import uuid
from concurrent.futures import ThreadPoolExecutor

import pytest
from celery import Celery, chord, group, states
from celery.app.task import Context
from celery.exceptions import ChordError

from distributed_consistent_cache.contrib import celery as backend_module
from distributed_consistent_cache.contrib.celery._chord import Chord
from support import servers
from support.connecting import TIMEOUT_SECONDS


class Killed(BaseException):
    """Stands for the death of a worker."""


class Canvas:
    """An app with the tasks of a chord."""

    def __init__(self, url):
        self.app = Celery(broker="memory://", backend=f"dccache+{url}", set_as_current=False)
        self.app.conf.update(task_default_queue=uuid.uuid4().hex, result_chord_join_timeout=0.1)
        self.errors = []

        @self.app.task(name="part", shared=False)
        def part(number):
            return number

        @self.app.task(name="total", shared=False)
        def total(numbers):
            return sum(numbers)

        @self.app.task(name="on_error", shared=False)
        def on_error(request, error, traceback):
            self.errors.append(error)

        self.part, self.callback = part, total.s().on_error(on_error.s())

    def take(self):
        """Empty the queue. Returns the requests of its messages."""
        requests = []
        with self.app.connection() as connection, connection.SimpleQueue(self.app.conf.task_default_queue) as queue:
            while queue.qsize():
                message = queue.get_nowait()
                message.ack()
                args, _, canvas = message.payload
                requests.append(Context({**message.headers, **canvas, "args": args}))
        return requests

    def start(self, size):
        """Send a chord. Returns the requests of its members."""
        self.result = chord([self.part.s(number) for number in range(size)], self.callback, app=self.app).apply_async()
        return self.take()

    def succeed(self, *requests):
        for request in requests:
            self.app.backend.mark_as_done(request.id, request.args[0], request)

    def fail(self, request):
        self.app.backend.mark_as_failure(request.id, LookupError("no such row"), request=request)

    def callbacks(self):
        """Return the argument of each callback that was sent."""
        return [request.args[0] for request in self.take()]


@pytest.fixture(scope="module", params=["memory", "server"])
def url(request):
    if request.param == "memory":
        yield "memory://"
        return
    server = servers.Server()
    yield f"{server.url}?socket_timeout={TIMEOUT_SECONDS}"
    server.kill()


@pytest.fixture
def canvas(url):
    return Canvas(url)


def at_once(*calls):
    barrier = threading.Barrier(len(calls))

    def run(call):
        barrier.wait()
        call()

    with ThreadPoolExecutor(len(calls)) as pool:
        list(pool.map(run, calls))


def die(*args, **kwargs):
    raise Killed


def test_repeated_member_does_not_finish_the_chord_early(canvas):
    first, second, last = canvas.start(3)
    canvas.succeed(first, first, first, second, second)
    assert (canvas.callbacks(), canvas.errors) == ([], [])
    canvas.succeed(last)
    assert (canvas.callbacks(), canvas.errors) == ([[0, 1, 2]], [])


def test_member_delivered_after_the_chord_finished_changes_nothing(canvas, caplog):
    members = canvas.start(2)
    canvas.succeed(*members, *members)
    canvas.fail(members[0])
    assert (canvas.callbacks(), canvas.errors, canvas.result.state) == ([[0, 1]], [], states.PENDING)
    assert not [record for record in caplog.records if record.name.startswith("celery") and record.exc_info]


def test_members_delivered_twice_at_the_same_moment_send_one_callback(canvas):
    for _ in range(10):
        members = canvas.start(3)
        at_once(*(lambda member=member: canvas.succeed(member) for member in members * 2))
        assert (canvas.callbacks(), canvas.errors, canvas.result.state) == ([[0, 1, 2]], [], states.PENDING)


def test_failing_member_delivered_twice_fails_the_callback_once_after_the_others(canvas):
    failing, other = canvas.start(2)
    at_once(*[lambda: canvas.fail(failing)] * 2)
    assert canvas.result.state == states.PENDING
    at_once(lambda: canvas.succeed(other), lambda: canvas.fail(failing))
    canvas.fail(failing)
    canvas.succeed(other)
    assert (canvas.callbacks(), len(canvas.errors)) == ([], 1)
    assert isinstance(canvas.result.result, ChordError)
    assert "no such row" in str(canvas.result.result)


def test_success_of_one_delivery_outweighs_the_failure_of_the_other(canvas):
    first, second, last = canvas.start(3)
    canvas.fail(first)
    canvas.succeed(first, second)
    canvas.fail(second)
    canvas.succeed(last)
    assert (canvas.callbacks(), canvas.errors) == ([[0, 1, 2]], [])


def test_members_of_a_nested_group_are_counted_once_each(canvas):
    part = canvas.part
    chord([part.s(0), group(part.s(1), part.s(2), app=canvas.app)], canvas.callback, app=canvas.app).apply_async()
    *others, last = canvas.take()
    canvas.succeed(*others, *others)
    assert canvas.callbacks() == []
    canvas.succeed(last)
    assert (len(canvas.callbacks()), canvas.errors) == (1, [])


def test_chord_finishes_on_redelivery_if_a_worker_died_before_counting_its_member(canvas, monkeypatch):
    first, last = canvas.start(2)
    with monkeypatch.context() as patch:
        patch.setattr(Chord, "count", die)
        with pytest.raises(Killed):
            canvas.succeed(first)
    canvas.succeed(first, last)
    assert (canvas.callbacks(), canvas.errors) == ([[0, 1]], [])


def test_chord_finishes_on_redelivery_if_a_worker_died_just_before_sending_the_callback(canvas, monkeypatch):
    first, last = canvas.start(2)
    canvas.succeed(first)
    claim = Chord.claim
    with monkeypatch.context() as patch:
        patch.setattr(backend_module, "_SEND_SECONDS", 0.0)
        patch.setattr(Chord, "claim", lambda *args: claim(*args) and die())
        with pytest.raises(Killed):
            canvas.succeed(last)
    canvas.succeed(last)
    assert (canvas.callbacks(), canvas.errors) == ([[0, 1]], [])


@pytest.mark.parametrize("step", ["is_finished", "count"])
def test_redelivered_member_reports_no_error_if_the_chord_finishes_meanwhile(canvas, monkeypatch, step):
    first, last = canvas.start(2)
    canvas.succeed(first)
    original = getattr(Chord, step)

    def overtaken(*args, **kwargs):
        monkeypatch.undo()
        canvas.succeed(last)
        # The check came just too early. The count finds its counter deleted.
        return False if step == "is_finished" else original(*args, **kwargs)

    monkeypatch.setattr(Chord, step, overtaken)
    canvas.succeed(first)
    assert (canvas.callbacks(), canvas.errors, canvas.result.state) == ([[0, 1]], [], states.PENDING)


def test_chord_that_is_sent_twice_while_it_runs_sends_one_callback(canvas):
    """This happens when the task before the chord is delivered twice."""
    frozen = chord([canvas.part.s(0), canvas.part.s(1)], canvas.callback, app=canvas.app)
    frozen.freeze()
    frozen.apply_async()
    first, last = canvas.take()
    canvas.succeed(first)
    frozen.apply_async()
    again = canvas.take()
    assert [(member.id, member.group) for member in again] == [(first.id, first.group), (last.id, last.group)]
    canvas.succeed(last, *again)
    assert (canvas.callbacks(), canvas.errors) == ([[0, 1]], [])

    # After it has finished, sending it starts it anew.
    frozen.apply_async()
    canvas.succeed(*canvas.take())
    assert (canvas.callbacks(), canvas.errors) == ([[0, 1]], [])


def test_lost_counter_fails_the_callback_once(canvas):
    members = canvas.start(2)
    canvas.app.backend.delete(canvas.app.backend.get_key_for_chord(members[0].group))
    canvas.succeed(*members, *members)
    assert canvas.callbacks() == []
    assert [str(error) for error in canvas.errors] == ["the cache has lost the chord's count of finished tasks"]


def test_lost_result_fails_the_callback_even_if_its_member_was_delivered_twice(canvas):
    first, last = canvas.start(2)
    canvas.succeed(first, first)
    canvas.app.backend.forget(first.id)
    canvas.succeed(last)
    assert (canvas.callbacks(), canvas.result.state) == ([], states.FAILURE)


@pytest.mark.parametrize("url", ["server"], indirect=True)
def test_result_replaces_a_state_from_a_clock_that_is_ahead(canvas):
    backend = canvas.app.backend
    task_id = uuid.uuid4().hex
    started = backend.encode({"status": states.STARTED, "result": None})
    backend.cache.put(backend.get_key_for_task(task_id), started, backend.cache.now() + 3_600_000_000)

    backend.store_result(task_id, None, states.SUCCESS)
    assert backend.get_state(task_id) == states.SUCCESS
