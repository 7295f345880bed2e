"""Topic bindings match as in AMQP."""

import pytest
from kombu import Connection, Exchange, Queue

from tests.waiting import wait_for
from z4sql.contrib.celery.topics import matches_topic


@pytest.mark.parametrize(
    ("binding_key", "matching", "others"),
    [
        ("order.#", ["order", "order.paid", "order.paid.late"], ["", "orders", "new.order"]),
        ("#.paid", ["paid", "order.paid"], ["unpaid", "paid.late"]),
        ("a.#.#.b", ["a.b", "a.b.b", "a.x.y.b"], ["a", "ab", "a.b.c"]),
        ("#", ["", "a", "a.b"], []),
        ("*.#", ["a", "a.b"], [""]),
        ("a.*", ["a.b", "a."], ["a", "a.b.c"]),
        ("a*", ["a*"], ["a", "aa", "ab"]),
        ("", [""], ["a"]),
    ],
)
def test_wildcards_stand_for_whole_words(binding_key, matching, others):
    assert [key for key in matching + others if matches_topic(binding_key, key)] == matching


@pytest.mark.system
@pytest.mark.parametrize("is_durable", [True, False])
def test_queue_receives_a_key_that_has_no_word_for_the_hash(cluster, is_durable):
    exchange = Exchange(f"orders-{is_durable}", "topic")
    queue = Queue(exchange.name, exchange, "order.#", durable=is_durable, auto_delete=not is_durable)

    with Connection(f"z4://{cluster.address}/topics") as connection:
        for routing_key in ("orders", "order"):
            connection.Producer().publish(routing_key, routing_key, exchange=exchange, declare=[queue])

        assert wait_for(queue(connection.default_channel).get).payload == "order"
