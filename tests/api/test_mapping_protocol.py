"""Runs CPython's own tests of the mapping protocol with a dict, and with its `ConsistentView`."""

from tempfile import TemporaryDirectory

import pytest

from replidict import ReplicatedDict
from tests.support.clusters import QUICK
from tests.support.cpython_tests import import_cpython_tests

mapping_tests = import_cpython_tests("mapping_tests")

pytestmark = pytest.mark.slow


class TestDict(mapping_tests.TestMappingProtocol):
    test_fromkeys = None  # a class method can't open a dict
    test_copy = None  # expects a copy of the same class, and ours is a plain dict
    # The longer test changes a stored list in place, but a read returns a copy.
    test_setdefault = mapping_tests.BasicTestMappingProtocol.test_setdefault

    @pytest.mark.exhaustive
    def test_popitem(self):
        """It makes many thousands of writes."""
        super().test_popitem()

    def type2test(self, *pairs, **values):
        directory = self.enterContext(TemporaryDirectory())
        mapping = self.mapping_of(self.enterContext(ReplicatedDict(directory, options=QUICK)))
        mapping.update(*pairs, **values)
        return mapping

    def mapping_of(self, d):
        return d


class TestConsistentView(TestDict):
    def mapping_of(self, d):
        return d.with_consistency(linearizable=True)
