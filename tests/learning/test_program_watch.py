"""The one part that observes a program's training."""

import gc
import sys
import weakref

import pytest
import torch
from torch import nn

from p2pfl_torrent.learning.program_watch import ProgramWatch, attached_memory, instances_of


def sgd(model):
    return torch.optim.SGD(model.parameters(), lr=0.1)


def test_the_optimizer_of_the_model_is_found_before_its_first_step():
    model = nn.Linear(2, 2)
    ours, other = sgd(model), sgd(nn.Linear(2, 2))
    watch = ProgramWatch(model)
    calls = []
    watch.on_optimizer = lambda each: each.register_step_pre_hook(lambda *_: calls.append("step"))
    watch.before_training.append(lambda: calls.append("round"))

    other.step()
    assert (watch.optimizers, watch.stepped, watch.has_trained) == ([], [other], False)
    ours.step()
    ours.step()
    assert (watch.optimizers, watch.stepped, watch.has_trained) == ([ours], [other, ours], True)
    watch.begin_round()
    assert (watch.optimizers, watch.stepped, watch.has_trained) == ([ours], [], False)
    ours.step()
    assert calls == ["round", "step", "step", "round", "step"]


def test_other_optimizers_count_only_with_gradients():
    watch = ProgramWatch(nn.Linear(2, 2))
    other = nn.Linear(2, 2)
    sgd(other).step()
    assert not watch.other_shapes
    sgd(other).step(lambda: other(torch.ones(2)).sum().backward())
    sgd(other).step()
    assert watch.other_shapes == {(2, 2): 2, (2,): 2}


def test_a_watch_keeps_no_optimizer_alive_and_sees_nothing_once_closed():
    model = nn.Linear(2, 2)
    watch = ProgramWatch(model)
    optimizer = sgd(model)
    optimizer.step()
    reference = weakref.ref(optimizer)
    assert model.weight in attached_memory()

    del optimizer
    watch.close()
    later = sgd(model)
    later.step()
    assert reference() is None
    assert watch.optimizers == []
    assert model.weight not in attached_memory()


def test_the_heap_is_searched_again_only_if_there_may_be_a_new_object(monkeypatch):
    class Base:
        pass

    class Derived(Base):
        pass

    searches = []
    search = gc.get_referrers
    monkeypatch.setattr(gc, "get_referrers", lambda *kinds: searches.append(1) or search(*kinds))
    first = Derived()
    assert instances_of(Base) == [first]
    assert instances_of(Base) == [first]
    assert len(searches) == 1

    del first
    second = Derived()
    assert instances_of(Base) == [second]


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:.torch.jit.script_method:DeprecationWarning")
def test_a_compiled_step_keeps_its_graphs(monkeypatch):
    def count_graphs():
        graphs = []
        torch.compiler.reset()
        step = torch.compile(sgd(model).step, backend=lambda graph, _: graphs.append(1) or graph)
        for _ in range(3):
            step()
            watch.begin_round()
        return len(graphs)

    model = nn.Linear(2, 2)
    model(torch.ones(2)).sum().backward()
    watch = ProgramWatch(model)
    watched = count_graphs()
    monkeypatch.setattr(sys.modules["torch.optim.optimizer"], "_global_optimizer_pre_hooks", {})
    assert watched == count_graphs() > 0


def test_an_object_that_another_thread_creates_during_a_search_is_found_by_the_next(monkeypatch):
    class Average:
        pass

    created = []
    search = gc.get_referrers

    def search_and_create(*kinds):
        found = search(*kinds)
        if not created:
            created.append(Average())
        return found

    monkeypatch.setattr(gc, "get_referrers", search_and_create)
    assert instances_of(Average) == []
    assert instances_of(Average) == created
