"""A Subscriber and a Reader that reach a federation through simulated links instead of Kafka."""

from dataclasses import replace

from totalorder import Reader, Subscriber


class _Linked:
    def __init__(self, topics, *, links, **settings):
        self._given_links = links
        super().__init__(topics, **settings)

    def _open(self, options):
        super()._open(replace(options, links=self._given_links))


class LinkedSubscriber(_Linked, Subscriber):
    pass


class LinkedReader(_Linked, Reader):
    pass
