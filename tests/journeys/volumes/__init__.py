"""The journey of a database whose machines are lost: first all of them, and then one."""
