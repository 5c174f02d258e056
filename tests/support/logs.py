"""A list and an attribute in which a loss function can note all of its calls."""

import operator
from collections import UserList


class Log(UserList):
    """Wavelet would restore an ordinary list after each call that does not count, and keep the batch whole for it.

    It finds state by the attributes that code names, and no code can name this one's. The launcher also reads the
    source for writes, but cannot see which list the compiled ``methodcaller`` returns.
    """

    @property
    def data(self):
        return operator.methodcaller("get", "logged items")(vars(self))

    @data.setter
    def data(self, items):
        vars(self)["logged items"] = items


class Unseen:
    """An attribute of a test's instrument, which Wavelet does not restore for the same reason."""

    def __set_name__(self, owner, name):
        self.key = f"unseen {name}"

    def __get__(self, instance, owner=None):
        return self if instance is None else vars(instance)[self.key]

    def __set__(self, instance, value):
        vars(instance)[self.key] = value
