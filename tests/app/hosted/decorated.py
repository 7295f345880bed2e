"""Django tasks whose decorators hide that they are coroutine or generator functions."""

import asyncio
import functools

try:
    from django.tasks import task
except ImportError:
    from django_tasks import task


def wrap(function):
    return functools.wraps(function)(lambda: function())  # noqa: PLW0108


def wrap_async(function):
    @functools.wraps(function)
    async def call():
        return function()

    return call


async def coroutine():
    return await asyncio.sleep(0, "finished")


def generator():
    yield


async def async_generator():
    yield


wrapped_coroutine = task(wrap(coroutine))
unawaited_coroutine = task(wrap_async(coroutine))
wrapped_generator = task(wrap(generator))
wrapped_async_generator = task(wrap(async_generator))
rejections = []
for plain in (generator, async_generator):
    try:
        task(plain)
    except TypeError as error:
        rejections.append(str(error))


@task
def list_rejections():
    return rejections
