// Marks the tables of prose, and gives each cell the heading of its column. On a phone, site.css shows each row of such a table as a card.
{
  const PROSE_CHARACTERS_MIN = 30;
  for (const table of document.querySelectorAll("article table:not([class])")) {
    const [headings, ...rows] = [...table.rows].map((row) => [...row.cells]);
    const hasFigures = headings.some((cell) => cell.style.textAlign === "right");
    const hasProse = rows.flat().some((cell) => cell.textContent.length >= PROSE_CHARACTERS_MIN);
    if (hasFigures || !hasProse) continue;
    table.dataset.prose = "";
    for (const row of rows) {
      row.forEach((cell, column) => {
        cell.dataset.heading = headings[column].textContent;
      });
    }
  }
}
