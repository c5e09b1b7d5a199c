from django.contrib.auth.views import LoginView
from django.urls import path

from . import views

urlpatterns = [
    path("", views.home),
    path("login", LoginView.as_view()),
    path("logout", views.log_out),
    path("relay/login", views.relay_login),
    path("greet", views.greet),
    path("ask", views.start_job, {"kind": "answer"}),
    path("export", views.start_job, {"kind": "export"}),
]
