from django.db import models


class Account(models.Model):
    name = models.CharField(primary_key=True, max_length=64)
    balance = models.BigIntegerField(default=0)
