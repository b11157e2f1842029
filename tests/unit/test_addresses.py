"""Addresses as annotations, and the error for a method that is called on one."""

from typing import Any, get_args

import pytest

from coterie import ActorAddress, AsyncActorAddress, ClusterActor
from coterie.testing import LocalActor


class Cart(ClusterActor[int]):
    def add(self, count: int) -> None:
        self.node.actor_named("cart", Cart).add(count)


@pytest.mark.parametrize("address", [ActorAddress, AsyncActorAddress])
def test_an_annotation_takes_a_class_or_the_types(address):
    assert get_args(address[Cart]) == (Cart, Any, Any, Any)
    assert get_args(address[int, str]) == (int, str, Any, Any)
    assert get_args(address[int, str, bytes]) == (int, str, bytes, Any)


def test_a_method_on_an_address_shows_the_right_call():
    for call in (lambda: ActorAddress(None, "cart", Cart, 1).using(timeout=2).add(1), lambda: LocalActor(Cart).ask(Cart.add, 1)):
        with pytest.raises(AttributeError, match=r"address.ask\(Cart.add, …\)"):
            call()
