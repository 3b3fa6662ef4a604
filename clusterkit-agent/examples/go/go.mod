module carts

go 1.22
