"""A program that races two calls of the function `deposit` in the file of its argument, and prints the balance."""

import sys
from contextlib import closing
from pathlib import Path

import django
from deposit_races import DepositRace
from django.db import connection, models, transaction

from holdfast.contrib.django import get_client

django.setup()


class Account(models.Model):
    balance = models.IntegerField(default=0)

    class Meta:
        app_label = "bank"

    def save(self, **options):
        race.note_write()
        super().save(**options)


def deposit_in_request(amount: int) -> None:
    with closing(connection), transaction.atomic():
        port["deposit"](1, amount)
        race.delay_commit()


port = {"Account": Account, "get_client": get_client, "transaction": transaction}
exec(Path(sys.argv[1]).read_text(), port)  # noqa: S102 - our own page
with connection.schema_editor() as editor:
    editor.create_model(Account)
Account.objects.bulk_create([Account(pk=1)])
race = DepositRace(get_client(), "accounts/1")
race.run(deposit_in_request)
sys.stdout.write(str(Account.objects.get().balance))
