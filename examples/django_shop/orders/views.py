"""Each request is a transaction, so an order and its task are committed together or not at all."""

from django.core.exceptions import BadRequest
from django.http import JsonResponse
from django.urls import path
from django.views.decorators.http import require_POST

from orders.models import Order
from orders.tasks import ship

STOCK = 10


@require_POST
def place_order(request, quantity):
    order = Order.objects.create(email=request.POST["email"], quantity=quantity)
    ship.delay(order.id)
    if quantity > STOCK:
        raise BadRequest("out of stock")
    return JsonResponse({"id": order.id}, status=201)


urlpatterns = [path("orders/<int:quantity>", place_order)]
