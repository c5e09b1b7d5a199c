from uuid import uuid4

from django.conf import settings
from django.contrib.auth import logout
from django.contrib.auth.decorators import login_required
from django.contrib.auth.models import User
from django.http import HttpResponse, JsonResponse
from django.shortcuts import get_object_or_404, redirect, render
from django.views.decorators.csrf import csrf_exempt
from django.views.decorators.http import require_POST

from .realtime import notify, relay


@csrf_exempt  # This changes nothing, and relay has checked the page's origin.
@require_POST
def relay_login(request):
    """Tell relay who owns the session cookie that it has forwarded."""
    if not request.user.is_authenticated:
        return HttpResponse("not logged in", status=401)
    return JsonResponse({"user": str(request.user.pk)})


@login_required
def home(request):
    channels = {kind: request.session.get(kind) for kind in ("answer", "export")}
    context = {"user": request.user, "channels": channels, "relay_url": settings.RELAY_BROWSER_URL}
    return render(request, "home.html", context)


@login_required
@require_POST
def greet(request):
    recipient = get_object_or_404(User, username=request.POST.get("recipient"))
    notify(recipient, f"Hello from {request.user.username}")
    return HttpResponse(status=204)


@login_required
@require_POST
def start_job(request, kind):
    """Enqueue a job, and remember the channel of its output so that the page finds it after a reload."""
    channel = f"user.{request.user.pk}.{kind}.{uuid4().hex}"
    relay.enqueue(f"jobs.{kind}", {"user": request.user.pk, "channel": channel, "text": request.POST.get("text", "")})
    request.session[kind] = channel
    return redirect("/")


@login_required
@require_POST
def log_out(request):
    user_id = str(request.user.pk)
    logout(request)  # This comes first, so that a page cannot reconnect with the old cookie.
    relay.log_out(user_id)
    return redirect(settings.LOGIN_URL)
