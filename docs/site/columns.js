// On a phone the cells of a row stand below each other (narrow.css): say which column each is.
document.addEventListener("DOMContentLoaded", () => {
  for (const table of document.querySelectorAll("table.docutils")) {
    const names = [...table.querySelectorAll("th")].map((head) => head.textContent.trim());
    if (names.length < 3) continue;
    table.classList.add("named");
    for (const cell of table.querySelectorAll("td + td")) {
      if (names[cell.cellIndex]) cell.dataset.column = names[cell.cellIndex];
    }
  }
});
