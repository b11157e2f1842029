"""A chat with Channels, in one file. `test_channels.py` serves it with daphne and uvicorn."""

import json
import os

from asgiref.sync import async_to_sync
from channels.generic.websocket import WebsocketConsumer
from channels.routing import ProtocolTypeRouter, URLRouter
from django.conf import settings
from django.core.asgi import get_asgi_application
from django.http import HttpResponse
from django.urls import path

settings.configure(
    ALLOWED_HOSTS=["127.0.0.1"],
    ROOT_URLCONF=__name__,
    INSTALLED_APPS=[] if os.environ.get("CHAT_WITHOUT_APP") else ["coterie.django"],
    CHANNEL_LAYERS={"default": {"BACKEND": "coterie.django.ChannelLayer"}},
)

PAGE = """<!doctype html><p id="state">connecting</p><pre id="lines"></pre><input id="text"><button id="say">Say</button>
<script>
const socket = new WebSocket(`ws://${location.host}/ws${location.pathname}`)
socket.onopen = () => state.textContent = "open"
socket.onclose = () => state.textContent = "closed"
socket.onmessage = event => lines.textContent += JSON.parse(event.data).text + "\\n"
say.onclick = () => socket.send(JSON.stringify({text: text.value}))
</script>"""


class Room(WebsocketConsumer):
    def connect(self):
        self.room = f"chat.{self.scope['url_route']['kwargs']['room']}"
        async_to_sync(self.channel_layer.group_add)(self.room, self.channel_name)
        self.accept()

    def disconnect(self, code):
        async_to_sync(self.channel_layer.group_discard)(self.room, self.channel_name)

    def receive(self, text_data=None, bytes_data=None):
        async_to_sync(self.channel_layer.group_send)(self.room, {"type": "said", "text": json.loads(text_data)["text"]})

    def said(self, event):
        self.send(json.dumps({"text": event["text"]}))


urlpatterns = [path("<room>", lambda request, room: HttpResponse(PAGE))]
application = ProtocolTypeRouter({"http": get_asgi_application(), "websocket": URLRouter([path("ws/<room>", Room.as_asgi())])})
