"""A Celery task, and a task of Django's own framework. Both are durable."""

from celery import shared_task
from django.core.mail import send_mail
from django.db import transaction

from orders.models import Order

try:
    from django.tasks import task
except ImportError:  # Django 5.2
    from django_tasks import task


@shared_task
def ship(order_id):
    with transaction.atomic():
        if Order.objects.filter(id=order_id, status="new").update(status="shipped"):
            send_receipt.enqueue(order_id)


@task
def send_receipt(order_id):
    order = Order.objects.get(id=order_id)
    send_mail(f"Order {order.id} has shipped", "Thank you.", "shop@example.com", [order.email])
