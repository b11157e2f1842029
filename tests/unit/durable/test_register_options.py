"""The options of `register`, which all interfaces share."""

import attrs
import pytest

from coterie import Cluster, ClusterActor, InvalidRequest, RegisterHandler
from coterie.actors.messages.requests import RegisterOptions
from coterie.durable.definition import Offer
from coterie.state.messages import DeliveryRules
from coterie.testing import LocalActor, LocalActors


class Cart(ClusterActor[int]):
    pass


removed_options = pytest.mark.parametrize("option", [{"finish": True}, {"finish": False}, {"retries": 3}], ids=str)


def test_type_checkers_know_each_option_of_the_request():
    set_by_the_library = {"seen", "since", "function", "holds", "keeps_order"}
    named_in_each_signature = {"ref", "name", "each"}
    assert set(RegisterOptions.__annotations__) == set(attrs.fields_dict(RegisterHandler)) - set_by_the_library - named_in_each_signature


@pytest.mark.parametrize(("option", "attempts"), [({}, 0), ({"strict": True}, 0), ({"strict": False}, 7)])
def test_the_limit_of_the_node_applies_only_without_strict(option, attempts):
    options = Offer.of(RegisterHandler(Cart, "cart", **option)).calls
    assert options.applied_to(DeliveryRules(attempts=7)).attempts == attempts


@pytest.mark.parametrize("value", [0, 1, None, "no"])
def test_strict_is_true_or_false(value):
    with pytest.raises(InvalidRequest, match="give True or False"):
        Offer.of(RegisterHandler(Cart, "cart", strict=value))


@removed_options
def test_the_request_and_the_decorator_refuse_a_removed_option(option):
    with pytest.raises(TypeError, match=next(iter(option))):
        RegisterHandler(Cart, "cart", **option)
    with pytest.raises(TypeError, match=next(iter(option))):
        Cluster(node_id="shop").actor(name="cart", **option)(Cart)


@removed_options
def test_the_test_helpers_refuse_a_removed_option(option):
    with LocalActors() as actors, LocalActor(Cart) as alone:
        actors.register(Cart, name="cart", kwargs=None)
        for use in (
            lambda: LocalActor(Cart, **option),
            lambda: alone.deploy(Cart, **option),
            lambda: actors.register(Cart, name="other", **option),
            lambda: actors.deploy(Cart, name="cart", **option),
        ):
            with pytest.raises(TypeError, match=next(iter(option))):
                use()
