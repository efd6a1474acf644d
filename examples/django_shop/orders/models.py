from django.db import models


class Order(models.Model):
    email = models.EmailField()
    quantity = models.IntegerField()
    status = models.CharField(max_length=10, default="new")

    def __str__(self):
        return f"order {self.id}"
