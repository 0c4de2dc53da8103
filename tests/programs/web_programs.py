"""Correct programs that run in a web framework."""

import types

import django
import django.test
import fastapi
import flask
import httpx2
from django.conf import settings
from django.http import JsonResponse
from django.urls import path

from .async_programs import work_between_async, work_under_async
from .blocking_programs import work_between
from .catalog import BOTH_KEYS, program


def post_to(app):
    async def handle():
        async with httpx2.AsyncClient(transport=httpx2.ASGITransport(app)) as web:
            return (await web.post("http://shop/")).json()

    return handle


@program("refused", keys=BOTH_KEYS)
def fastapi_async_background_release(shop):
    app = fastapi.FastAPI()

    @app.post("/")
    async def export(tasks: fastapi.BackgroundTasks):
        if is_acquired := await shop.client.acquire_lock(key := shop.key()):
            tasks.add_task(shop.work_async)
            tasks.add_task(shop.client.release_lock, key)
        return is_acquired

    return post_to(app)


@program("refused", keys=BOTH_KEYS)
def fastapi_blocking_background_release(shop):
    app = fastapi.FastAPI()

    @app.post("/")
    def export(tasks: fastapi.BackgroundTasks):
        if is_acquired := shop.hf.acquire_lock(key := shop.key()):
            tasks.add_task(shop.work_async)
            tasks.add_task(shop.hf.release_lock, key)
        return is_acquired

    return post_to(app)


@program("wait", dependency=("blocking", "async"))
def fastapi_dependency(shop, dependency):
    def lock_order():
        with shop.hf.lock(shop.key(), wait=shop.wait):
            yield

    async def lock_order_async():
        async with shop.client.lock(shop.key(), wait=shop.wait):
            yield

    app = fastapi.FastAPI()
    locking = fastapi.Depends(lock_order if dependency == "blocking" else lock_order_async)
    app.post("/", dependencies=[locking])(shop.work_async)
    return post_to(app)


def get_from_django(shop, view):
    """Return a function that requests `view` as threaded WSGI does, with a new event loop for each async request."""
    if not settings.configured:  # kit.frameworks configures Django when it is imported
        settings.configure(INSTALLED_APPS=[], DATABASES={}, USE_I18N=False)
        django.setup()
    urls = types.ModuleType("urls")
    urls.urlpatterns = [path("", view)]
    shop.stack.enter_context(
        django.test.override_settings(ROOT_URLCONF=urls, ALLOWED_HOSTS=["testserver"])
    )
    return lambda: django.test.Client().get("/").json()


@program("wait", style=["waiting_with_block"])
@program("refused", style=["with_block", "acquire_lock"])
def django_async_view(shop, style):
    client = shop.client

    async def view(request):
        if style == "acquire_lock":
            work = work_between_async(shop, client.acquire_lock, client.release_lock)
        else:
            work = work_under_async(
                shop, client.lock(shop.key(), wait=0 if style == "with_block" else shop.wait)
            )
        return JsonResponse(await work, safe=False)

    return get_from_django(shop, view)


@program("refused", keys=BOTH_KEYS)
def django_view(shop):
    def view(request):
        return JsonResponse(
            work_between(shop, shop.hf.acquire_lock, shop.hf.release_lock), safe=False
        )

    return get_from_django(shop, view)


@program("refused", keys=BOTH_KEYS)
def flask_request_hooks(shop):
    app = flask.Flask(__name__)
    app.add_url_rule("/", "update", lambda: flask.jsonify(shop.work()))

    @app.before_request
    def acquire():
        if not shop.hf.acquire_lock(key := shop.key()):
            return flask.jsonify(False)
        flask.g.key = key
        return None

    @app.teardown_request
    def release(_error):
        if "key" in flask.g:
            assert shop.hf.release_lock(flask.g.pop("key"))

    return lambda: app.test_client().get("/").json
