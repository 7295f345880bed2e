"""Two views: one enqueues a task, and the other reports its status."""

from django.http import JsonResponse
from django.urls import path
from django.views.decorators.http import require_POST

from shop.tasks import send_welcome


@require_POST
def sign_up(request):
    return JsonResponse({"id": send_welcome.enqueue(request.POST["email"]).id})


def get_status(request, result_id):
    return JsonResponse({"status": send_welcome.get_result(result_id).status})


urlpatterns = [path("users", sign_up), path("tasks/<result_id>", get_status)]
