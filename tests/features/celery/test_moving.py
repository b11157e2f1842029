"""`celery coterie move` finds the queues of a broker, and fails if messages remain."""

import uuid
from types import SimpleNamespace

import pytest
from celery import Celery
from click.testing import CliRunner
from kombu import Connection, Queue

from coterie.entry_points import celery_command as command


@pytest.fixture
def here(cluster):
    return f"coterie:///{uuid.uuid4().hex}"


def application(**options):
    app = Celery(set_as_current=False, fixups=[], changes={"broker_transport_options": options})

    @app.task(name="work", shared=False)
    def work(): ...

    return app


def send(url, queue, priority=0, task="work", **options):
    app = application(**options)
    with app.connection_for_write(url) as connection:
        app.send_task(task, queue=queue, priority=priority, connection=connection)


def move(app, *arguments):
    ran = CliRunner().invoke(command.move, arguments, obj=SimpleNamespace(app=app), catch_exceptions=False)
    return ran.exit_code, ran.output


def lists(server):
    return {key.decode(): server.client.llen(key) for key in server.client.scan_iter(_type="list")}


@pytest.mark.parametrize("options", [{}, {"global_keyprefix": "[shop]*", "sep": ":"}])
@pytest.mark.filterwarnings("ignore:Call to 'get_connection'")  # by kombu 5.3
def test_all_priorities_of_an_unnamed_queue_move_and_foreign_lists_stay(server, here, options):
    send(server.url, "mail", 6, **options)
    send(server.url, "mail", 5, priority_steps=list(range(10)), **options)
    send(server.url, "mail", global_keyprefix="blog-")
    server.client.rpush("visits", b"\xff", '{"body": 1}')
    with Connection(server.url) as connection:
        connection.Producer().publish("result", routing_key="caller", correlation_id="1", delivery_mode=1)
    code, output = move(application(**options), server.url, here)
    assert (code, output) == (0, "celery: 0 moved\nmail: 2 moved\nblog-mail: 1 left, with the prefix of another application\n")
    assert lists(server) == {"blog-mail": 1, "visits": 2, "caller": 1}
    with Connection(here, transport_options=options) as connection:
        assert [Queue("mail")(connection).get(no_ack=True).properties["priority"] for _ in range(2)] == [5, 6]


@pytest.mark.parametrize(("options", "key"), [({"global_keyprefix": "shop-"}, "shop-mail\x06\x163"), ({"sep": ":"}, "mail:3")])
def test_it_fails_if_the_senders_had_other_options(server, here, options, key):
    send(server.url, "mail", 3, **options)
    code, output = move(application(), server.url, here)
    assert (code, lists(server)) == (1, {key: 1})
    assert f"messages remain in SOURCE: 1 in {key!r}" in output


def test_it_leaves_the_tasks_of_another_application_in_a_shared_database(server, here):
    send(server.url, "mail")
    send(server.url, "posts", task="blog.publish")
    code, output = move(application(), server.url, here)
    assert (code, lists(server)) == (1, {"posts": 1})
    assert "messages remain in SOURCE: 1 in 'posts'" in output
    assert move(application(), server.url, here, "--queues", "posts") == (0, "posts: 1 moved\n")


def test_it_fails_while_a_worker_holds_a_message(server, here):
    for source, destination in (server.url, here), (here, server.url):
        send(source, "mail")
        with Connection(source) as worker:
            message = Queue("mail")(worker).get()
            code, output = move(application(), source, destination)
            message.ack()
        assert code == 1
        assert "still hold 1 messages" in output


def test_the_way_back_finds_the_queues_of_this_application(here):
    for url, queue in (here, "mail"), (here, "eu/\x1bscans"), (f"{here}/blog", "posts"):
        send(url, queue)
    other = "blog/posts: 1 left, with the prefix of another application"
    code, output = move(application(), here, f"{here}-new", "--queues", "mail")
    assert (code, set(output.splitlines())) == (0, {"mail: 1 moved", "eu/\\x1bscans: 1 left, not in --queues", other})
    assert move(application(), here, f"{here}-new") == (0, f"celery: 0 moved\neu/\\x1bscans: 1 moved\n{other}\n")


def test_a_broker_that_cannot_list_needs_the_names_of_its_queues(here, tmp_path):
    options = dict.fromkeys(("data_folder_in", "data_folder_out"), str(tmp_path)) | {"control_folder": str(tmp_path / "control")}
    app = application(**options)
    app.conf.task_routes = [("mail.*", {"queue": "mail"})], {"scan": {"queue": Queue("scans")}}, lambda *_, **__: None
    app.conf.beat_schedule = {"nightly": {"task": "report", "schedule": 60, "options": {"queue": "reports"}}}
    for queue in ("mail", "unnamed"):
        send("filesystem://", queue, **options)
    code, output = move(app, "filesystem://", here)
    assert code == 1
    assert output.startswith("celery: 0 moved\nmail: 1 moved\nreports: 0 moved\nscans: 0 moved\nError: SOURCE can't list its queues")
    assert move(app, "filesystem://", here, "--queues", "unnamed") == (0, "unnamed: 1 moved\n")
