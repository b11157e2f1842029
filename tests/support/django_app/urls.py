import os

from django.contrib.auth.models import Group
from django.http import JsonResponse
from django.urls import path

from . import tasks


def flag(request, name):
    return JsonResponse({"value": tasks.view.get(name), "pid": os.getpid()})


def enqueue(request, text):
    return JsonResponse({"id": tasks.label.enqueue(text).id})


async def result(request, result_id):
    found = await tasks.label.aget_result(result_id)
    return JsonResponse({"value": found.return_value}) if found.is_finished else JsonResponse({}, status=202)


def plain_result(request, result_id):
    found = tasks.label.get_result(result_id)
    return JsonResponse({"value": found.return_value}) if found.is_finished else JsonResponse({}, status=202)


urlpatterns = [path("flags/<name>", flag), path("enqueue/<text>", enqueue), path("results/<result_id>", result)]
urlpatterns += [path("plain-results/<result_id>", plain_result)]


def sign_up(request, name):
    tasks.groups.enqueue()
    Group.objects.create(name=name)  # raises for a name that exists
    return JsonResponse({})


urlpatterns += [path("groups/<name>", sign_up)]
