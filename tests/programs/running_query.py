"""Another request of a threaded service, which is in the middle of a SQLAlchemy query while a function is declared."""

import contextlib
import threading
from concurrent.futures import ThreadPoolExecutor

from sqlalchemy import NullPool, create_engine, event, text
from sqlalchemy.orm import sessionmaker

from kit.waiting import WITHIN_SECONDS


@contextlib.contextmanager
def pause_in_query():
    """Keep a query inside a listener of its session during the block. Then let it finish, and raise its error, if any."""
    new_session = sessionmaker(create_engine("sqlite://", poolclass=NullPool))
    has_paused, may_resume = threading.Event(), threading.Event()

    @event.listens_for(new_session, "after_begin")
    def set_tenant(session, transaction, connection):
        has_paused.set()
        may_resume.wait(WITHIN_SECONDS)

    def query():
        with new_session() as session:
            return session.scalar(text("SELECT 'orders'"))

    with ThreadPoolExecutor(1) as thread:
        result = thread.submit(query)
        assert has_paused.wait(WITHIN_SECONDS)
        try:
            yield
        finally:
            may_resume.set()
        assert result.result() == "orders"
